-- Store a consumer's acknowledgements, attempts and postponed retries, and renew its lease. Idempotent.
-- KEYS: the stream, the partition's state hash, its attempts hash, the due times of postponed retries, their entries.
-- ARGV: the consumer group, the fencing token, the lease in milliseconds ('0' releases it), the last write number that
-- the consumer has seen. Then three lists, each preceded by its length: ids to acknowledge, ids whose attempts are
-- deleted, and pairs of id and attempts. Then, for each postponed retry: its entry id, the delay in milliseconds, the
-- number of fields and values, those fields and values.
-- Returns the number of this write, or 0 if another consumer owns the partition or a write was lost in a failover.
local state = redis.call('HMGET', KEYS[2], 'token', 'writes')
if state[1] ~= ARGV[2] or tonumber(state[2] or 0) < tonumber(ARGV[4]) then
  return 0
end
-- This write stores the crash counts. It is also the first write that maxmemory allows; see acquire.lua.
redis.call('HDEL', KEYS[2], 'died')
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local place = 5
local function list(width, change)
  local count = tonumber(ARGV[place]) * width
  local first, last = place + 1, place + count
  for start = first, last, 4000 do  -- unpack() can pass only a limited number of values
    change(start, math.min(last, start + 3999))
  end
  place = last + 1
end
list(1, function(from, to) redis.call('XACK', KEYS[1], ARGV[1], unpack(ARGV, from, to)) end)
list(1, function(from, to) redis.call('HDEL', KEYS[3], unpack(ARGV, from, to)) end)
list(2, function(from, to) redis.call('HSET', KEYS[3], unpack(ARGV, from, to)) end)
while place <= #ARGV do
  local id, last = ARGV[place], place + 2 + ARGV[place + 2]
  local fields = cmsgpack.pack({unpack(ARGV, place + 3, last)})
  if redis.call('XACK', KEYS[1], ARGV[1], id) == 1 then
    redis.call('HSET', KEYS[5], id, fields)
    redis.call('ZADD', KEYS[4], now + ARGV[place + 1], id)
    redis.call('HDEL', KEYS[3], id)
  end
  place = last + 1
end
if ARGV[3] == '0' then
  redis.call('HDEL', KEYS[2], 'member', 'until', 'renewed')
else
  redis.call('HSET', KEYS[2], 'until', now + ARGV[3], 'renewed', now)
end
return redis.call('HINCRBY', KEYS[2], 'writes', 1)
