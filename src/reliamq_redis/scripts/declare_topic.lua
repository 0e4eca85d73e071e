-- Store a topic's configuration unless it already exists, and register its consumer groups.
-- KEYS: the topic's configuration hash, the set of its groups.
-- ARGV: the number of configuration fields and values, those fields and values, the group names.
-- Returns the stored configuration.
local count = tonumber(ARGV[1])
for place = 2, count, 2 do
  redis.call('HSETNX', KEYS[1], ARGV[place], ARGV[place + 1])
end
for place = count + 2, #ARGV do
  redis.call('SADD', KEYS[2], ARGV[place])
end
return redis.call('HGETALL', KEYS[1])
