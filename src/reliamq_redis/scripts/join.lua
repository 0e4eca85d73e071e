-- Record a consumer's heartbeat, and return the live consumers of its group.
-- KEYS: the sorted set of the group's consumers, scored by expiry time.
-- ARGV: the consumer's name, the milliseconds until it expires without another heartbeat.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now)
-- Cap all expiry times, so that a dead consumer does not linger after the clock steps back
for _, member in ipairs(redis.call('ZRANGEBYSCORE', KEYS[1], now + ARGV[2] + 1, '+inf')) do
  redis.call('ZADD', KEYS[1], now + ARGV[2], member)
end
redis.call('ZADD', KEYS[1], now + ARGV[2], ARGV[1])
return redis.call('ZRANGE', KEYS[1], 0, -1)
