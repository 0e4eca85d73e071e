-- Read how a topic was declared.
-- KEYS: the topic's facts, the set of its groups.
-- Returns the names and values of the facts, and the names of the groups.
return {redis.call('HGETALL', KEYS[1]), redis.call('SMEMBERS', KEYS[2])}
