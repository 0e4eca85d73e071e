-- Store or delete an entry of the metadata.
-- KEYS: the metadata hash, which has the fields 'value:NAME' and 'revision:NAME' for each entry.
-- ARGV: the entry's name. To store it, also the revision that it must have ('0' if it must not exist), and the value.
-- Returns 0 if the entry has another revision, and otherwise 1.
redis.call('HDEL', KEYS[1], '-')  -- a no-op write; see acquire.lua
local value, revision = 'value:' .. ARGV[1], 'revision:' .. ARGV[1]
if not ARGV[2] then
  -- Also writes if an unconfirmed call has deleted the entry, because WAIT covers only writes of its own connection
  redis.call('HSET', KEYS[1], revision, 0)
  redis.call('HDEL', KEYS[1], value, revision)
  return 1
end
if (redis.call('HGET', KEYS[1], revision) or '0') ~= ARGV[2] then
  return 0
end
redis.call('HSET', KEYS[1], value, ARGV[3], revision, string.format('%.0f', ARGV[2] + 1))
return 1
