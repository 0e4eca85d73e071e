-- Say that a member is there, and return who is.
-- KEYS: the group's members.  ARGV: the member, the milliseconds until it counts as gone unless it calls again.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now)
-- If the clock steps back, a dead member must not stay for longer.  A live member renews its own time.
for _, member in ipairs(redis.call('ZRANGEBYSCORE', KEYS[1], now + ARGV[2] + 1, '+inf')) do
  redis.call('ZADD', KEYS[1], now + ARGV[2], member)
end
redis.call('ZADD', KEYS[1], now + ARGV[2], ARGV[1])
return redis.call('ZRANGE', KEYS[1], 0, -1)
