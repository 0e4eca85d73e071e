-- Store the broker's identity unless it has one.
-- KEYS: the identity hash.
-- ARGV: a new identity.
-- Returns the stored identity.
local id = redis.call('HGET', KEYS[1], 'id') or ARGV[1]
redis.call('HSET', KEYS[1], 'id', id)  -- also if unchanged, because WAIT covers only writes of its own connection
return id
