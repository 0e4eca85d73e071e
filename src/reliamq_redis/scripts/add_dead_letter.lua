-- Store a dead letter, replacing any with the same name.
-- KEYS: the index of all dead letters, this dead letter's hash.
-- ARGV: its name, when it was dead-lettered (microseconds), its fields and values.
redis.call('DEL', KEYS[2])
redis.call('HSET', KEYS[2], unpack(ARGV, 3))
redis.call('ZADD', KEYS[1], ARGV[2], ARGV[1])
return 1
