-- Read a topic's declaration.
-- KEYS: the topic's configuration hash, the set of its groups.
-- Returns the configuration's fields and values, and the group names.
return {redis.call('HGETALL', KEYS[1]), redis.call('SMEMBERS', KEYS[2])}
