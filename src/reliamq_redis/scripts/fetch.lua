-- Fetch entries of a share, renew its lease, and bring back late retries that are due.
-- KEYS: the stream, the share's state, the times of late retries, their messages.
-- ARGV: the group, the token, the milliseconds of the lease, the number of the last write that the member knows of,
-- where to begin ('>': new entries), how many entries at most.
-- Returns false if another member has the share, or if a failover forgot that write.  Else: the last entry that the
-- group had fetched before, the entries, the milliseconds until the next late retry is due (-1: there is none), and the
-- number of this write (0: nothing was fetched).
local state = redis.call('HMGET', KEYS[2], 'token', 'writes')
if state[1] ~= ARGV[2] or tonumber(state[2] or 0) < tonumber(ARGV[4]) then
  return false
end
redis.call('HDEL', KEYS[2], '-')  -- as in acquire.lua
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
redis.call('HSET', KEYS[2], 'until', now + ARGV[3], 'renewed', now)
local due = redis.call('ZRANGEBYSCORE', KEYS[3], '-inf', now, 'LIMIT', 0, 100)
for _, id in ipairs(due) do
  local fields = redis.call('HGET', KEYS[4], id)
  if fields then
    redis.call('XADD', KEYS[1], '*', unpack(cmsgpack.unpack(fields)))
  end
  redis.call('HDEL', KEYS[4], id)
  redis.call('ZREM', KEYS[3], id)
end
local position = '0-0'
for _, info in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
  if info[2] == ARGV[1] then
    position = info[8]
  end
end
local read = redis.call('XREADGROUP', 'GROUP', ARGV[1], 'lane', 'COUNT', ARGV[6], 'STREAMS', KEYS[1], ARGV[5])
local left = -1
local first = redis.call('ZRANGE', KEYS[3], 0, 0, 'WITHSCORES')
if first[2] then
  left = math.max(0, first[2] - now)
end
-- A fetch counts as a write.  If a restore undoes it, the member's acknowledgements are refused, because new entries
-- may have the same ids
local entries = read and read[1][2] or {}
local written = #entries > 0 and redis.call('HINCRBY', KEYS[2], 'writes', 1) or 0
return {position, entries, left, written}
