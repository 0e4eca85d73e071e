-- Advance a group's checkpoint on one partition. A higher stored value is kept.
-- KEYS: the partition's state hash.
-- ARGV: the new value, or '0' to only read. Optionally, how many partitions have a copy of the checkpoint by now.
-- Returns the stored value, and the stored number of copies ('0' if there is none).
redis.call('HDEL', KEYS[1], '-')  -- a no-op write; see acquire.lua
local value = redis.call('HGET', KEYS[1], 'checkpoint') or '0'
if tonumber(ARGV[1]) > tonumber(value) then
  value = ARGV[1]
end
-- A read also writes, so that a replica rejects it and WAIT exposes a deposed primary
redis.call('HSET', KEYS[1], 'checkpoint', value)
local copies = redis.call('HGET', KEYS[1], 'copies') or '0'
if ARGV[2] and tonumber(ARGV[2]) > tonumber(copies) then
  copies = ARGV[2]
  redis.call('HSET', KEYS[1], 'copies', copies)
end
return {value, copies}
