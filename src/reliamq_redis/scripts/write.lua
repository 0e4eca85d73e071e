-- Write what became of entries, unless another member has the share.  This may be repeated.
-- KEYS: the stream, the share's state, its attempts, the times of late retries, their messages.
-- ARGV: the group, the token, the milliseconds of the lease ('0': give the share back), the number of the last write
-- that the member knows of; then lists, each after its length: finished entries, entries whose attempts are removed,
-- entries with their attempts (two values each); then for each late retry: its entry, the milliseconds until it is due,
-- how many fields and values follow, these.
-- Returns the number of this write.  Returns 0 if another member has the share, or if a failover forgot the last write.
local state = redis.call('HMGET', KEYS[2], 'token', 'writes')
if state[1] ~= ARGV[2] or tonumber(state[2] or 0) < tonumber(ARGV[4]) then
  return 0
end
redis.call('HDEL', KEYS[2], 'died')  -- what follows from it is written here; the first write, as in acquire.lua
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local place = 5
local function list(width, change)
  local count = tonumber(ARGV[place]) * width
  local first, last = place + 1, place + count
  for start = first, last, 4000 do  -- more values than one call can have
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
