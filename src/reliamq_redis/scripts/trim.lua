-- Trim entries that every consumer group has acknowledged and that are older than the topic's retention.
-- KEYS: the stream.
-- ARGV: the retention in milliseconds, the maximum number of entries to remove, the names of the declared groups.
-- Returns the number removed, the oldest id that some group has not acknowledged ('' if there is none), and that group.
-- The number is -1 if a declared group is missing: its progress is unknown, so nothing is removed.
if redis.call('EXISTS', KEYS[1]) == 0 then
  return {-1, '', ''}
end
local function parts(id)
  local time, number = string.match(id, '(%d+)-(%d+)')
  return tonumber(time), tonumber(number)
end
local function less(one, other)
  local time, number = parts(one)
  local others_time, others_number = parts(other)
  return time < others_time or (time == others_time and number < others_number)
end
local known, limit, slowest, last_read = {}, nil, '', nil
for _, info in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
  local group, first = info[2], nil
  known[group] = true
  if info[6] > 0 then
    first = redis.call('XPENDING', KEYS[1], group, '-', '+', 1)[1][1]
  else
    local time, number = string.match(info[8], '(%d+)-(%d+)')
    first = time .. '-' .. string.format('%.0f', number + 1)
  end
  if limit == nil or less(first, limit) then
    limit, slowest = first, group
    last_read = info[6] == 0 and info[8]
  end
end
for place = 3, #ARGV do
  if not known[ARGV[place]] then
    return {-1, '', ARGV[place]}
  end
end
if limit == nil then
  return {-1, '', ''}
end
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local kept = string.format('%.0f-0', math.max(0, now - ARGV[1]))  -- 0 if the retention is unlimited
local removed = redis.call('XTRIM', KEYS[1], 'MINID', '~', less(kept, limit) and kept or limit, 'LIMIT', ARGV[2])
local newest = redis.call('XREVRANGE', KEYS[1], '+', '-', 'COUNT', 1)[1]
if not newest or less(newest[1], limit) then
  return {removed, '', slowest}
end
if last_read then  -- the limit is not an entry's id, and may be much older. Consumers have no permission for XRANGE.
  local unread = redis.call('XREAD', 'COUNT', 1, 'STREAMS', KEYS[1], last_read)
  return {removed, unread and unread[1][2][1][1] or '', slowest}
end
return {removed, limit, slowest}
