-- Renew a partition's lease, append its due postponed retries to the stream, and read entries.
-- KEYS: the stream, the partition's state hash, the due times of postponed retries, their entries.
-- ARGV: the consumer group, the fencing token, the lease in milliseconds, the last write number that the consumer has
-- seen, the start id ('>' for new entries), the maximum number of entries, the bytes after which reading stops.
-- Returns false if another consumer owns the partition, or if that write was lost in a failover. Otherwise: the
-- group's last delivered id before this call; the entries; the milliseconds until the next postponed retry (-1 if there
-- is none); the number of this write (0 if no entry was read); 1 if a limit was reached, so there may be more entries.
local state = redis.call('HMGET', KEYS[2], 'token', 'writes')
if state[1] ~= ARGV[2] or tonumber(state[2] or 0) < tonumber(ARGV[4]) then
  return false
end
redis.call('HDEL', KEYS[2], '-')  -- a no-op write; see acquire.lua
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
-- XREADGROUP has no limit in bytes and cannot be undone. So read one entry, and then in steps that would also fit if
-- small entries were followed by large ones.
local entries, start, limit, bytes = {}, ARGV[5], tonumber(ARGV[6]), tonumber(ARGV[7])
local step, largest, has_more = 1, 65536, true
while has_more and #entries < limit and bytes > 0 do
  local read = redis.call('XREADGROUP', 'GROUP', ARGV[1], 'lane', 'COUNT', step, 'STREAMS', KEYS[1], start)
  local page = read and read[1][2] or {}
  for _, entry in ipairs(page) do
    local fields, size = entry[2] or {}, 0  -- a deleted entry has no fields
    for place = 2, #fields, 2 do
      size = size + #fields[place]
    end
    if size > largest then
      largest = size
    end
    bytes = bytes - size
    entries[#entries + 1] = entry
  end
  has_more = #page == step
  if has_more and start ~= '>' then
    start = page[step][1]
  end
  step = math.max(1, math.min(limit - #entries, math.floor(bytes / largest)))
end
local left = -1
local first = redis.call('ZRANGE', KEYS[3], 0, 0, 'WITHSCORES')
if first[2] then
  left = math.max(0, first[2] - now)
end
-- A fetch counts as a write. If a restore undoes it, the consumer's acknowledgements must be rejected, because new
-- entries may reuse the same ids.
local written = #entries > 0 and redis.call('HINCRBY', KEYS[2], 'writes', 1) or 0
return {position, entries, left, written, has_more and 1 or 0}
