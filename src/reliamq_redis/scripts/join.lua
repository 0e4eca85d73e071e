-- Record a consumer's heartbeat, and return the live consumers of its group.
-- KEYS: the sorted set of the group's consumers, scored by expiry time. Optionally the keys of read_topic.lua.
-- ARGV: the consumer's name, the milliseconds until it expires without another heartbeat.
-- Returns the consumers' names, and with the optional keys also the reply of read_topic.lua.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', now)
-- Cap all expiry times, so that a dead consumer does not linger after the clock steps back
for _, member in ipairs(redis.call('ZRANGEBYSCORE', KEYS[1], now + ARGV[2] + 1, '+inf')) do
  redis.call('ZADD', KEYS[1], now + ARGV[2], member)
end
redis.call('ZADD', KEYS[1], now + ARGV[2], ARGV[1])
local members = redis.call('ZRANGE', KEYS[1], 0, -1)
if not KEYS[2] then
  return {members}
end
return {members, {redis.call('HGETALL', KEYS[2]), redis.call('SMEMBERS', KEYS[3])}}
