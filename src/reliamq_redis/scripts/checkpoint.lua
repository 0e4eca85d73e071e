-- Advance a group's checkpoint on one partition. A higher stored value is kept.
-- KEYS: the partition's state hash.
-- ARGV: the new value, or '0' to only read.
-- Returns the stored value.
redis.call('HDEL', KEYS[1], '-')  -- a no-op write; see acquire.lua
local value = redis.call('HGET', KEYS[1], 'checkpoint') or '0'
if tonumber(ARGV[1]) > tonumber(value) then
  value = ARGV[1]
end
-- A read also writes, so that a replica rejects it and WAIT exposes a deposed primary
redis.call('HSET', KEYS[1], 'checkpoint', value)
return value
