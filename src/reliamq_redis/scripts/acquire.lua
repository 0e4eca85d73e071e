-- Acquire the lease of a partition, unless another consumer holds it.
-- KEYS: the stream, the partition's state hash, its attempts hash.
-- ARGV: the consumer group, the consumer's name, the lease in milliseconds.
-- Returns {0} if another consumer holds the lease. Otherwise: the fencing token; 1 if the group had to be created;
-- 1 if the previous owner crashed; the group's last delivered id; the highest id that any crashed owner may have been
-- handling; the stored attempts; the server time in milliseconds; the id up to which retries in the stream belong to a
-- deleted group of the same name. Fails if the group was deleted and has not been declared since.
redis.call('HDEL', KEYS[2], '-')  -- a no-op write: after its first write, a script is not aborted by maxmemory
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local state = redis.call('HMGET', KEYS[2], 'member', 'until', 'suspect', 'died', 'renewed')
local holder, till, suspect = state[1], tonumber(state[2] or 0), state[3] or '0-0'
if holder and holder ~= ARGV[2] and till > now then
  local renewed = tonumber(state[5] or 0)
  if renewed > now then  -- the clock stepped back, which must not extend the lease
    redis.call('HSET', KEYS[2], 'until', till - (renewed - now), 'renewed', now)
  end
  return {0}
end
local position
for _, info in ipairs(redis.pcall('XINFO', 'GROUPS', KEYS[1])) do  -- fails if the stream does not exist
  if info[2] == ARGV[1] then
    position = info[8]
  end
end
local created = position == nil
if created then
  if redis.call('HGET', KEYS[2], 'deleted') then
    return redis.error_reply('ERR the group was deleted; stop this worker, or restart it to declare the group again')
  end
  redis.call('XGROUP', 'CREATE', KEYS[1], ARGV[1], '0', 'MKSTREAM')
  redis.call('HDEL', KEYS[2], 'retries-after')  -- a new stream may reuse ids
  position = '0-0'
end
redis.call('HDEL', KEYS[2], 'deleted')
-- 'died' stays set until the new owner has stored the resulting crash counts (see write.lua)
local died = holder and (holder ~= ARGV[2] or state[4] == '1')
if died then
  suspect = position
end
-- Derived from the clock, so that it also exceeds tokens that were lost in a failover
local token = math.max(now, tonumber(redis.call('HGET', KEYS[2], 'token') or 0) + 1)
redis.call('HSET', KEYS[2], 'member', ARGV[2], 'until', now + ARGV[3], 'renewed', now, 'suspect', suspect,
  'died', died and 1 or 0, 'token', string.format('%.0f', token))
return {token, created and 1 or 0, died and 1 or 0, position, suspect, redis.call('HGETALL', KEYS[3]), now,
  redis.call('HGET', KEYS[2], 'retries-after') or '0-0'}
