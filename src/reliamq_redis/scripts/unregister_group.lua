-- Remove a consumer group from its topic's declaration. Idempotent.
-- KEYS: the set of the topic's groups, the sorted set of the group's consumers.
-- ARGV: the group's name.
redis.call('DEL', KEYS[2])
return redis.call('SREM', KEYS[1], ARGV[1])
