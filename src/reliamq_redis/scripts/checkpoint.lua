-- Raise the checkpoint of a group on one stream.  A higher stored value stays.
-- KEYS: the group's state on that stream.
-- ARGV: the value; '0' only reads.
-- Returns the stored value.
redis.call('HDEL', KEYS[1], '-')  -- as in acquire.lua
local value = redis.call('HGET', KEYS[1], 'checkpoint') or '0'
if tonumber(ARGV[1]) > tonumber(value) then
  value = ARGV[1]
end
-- Reads write too, so that a replica refuses them and WAIT exposes a primary that was replaced
redis.call('HSET', KEYS[1], 'checkpoint', value)
return value
