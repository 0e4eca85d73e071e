-- Delete a consumer group from one partition, and replace its state with a tombstone for acquire.lua. Idempotent.
-- KEYS: the stream, the partition's state hash, its attempts hash, the due times of postponed retries, their entries.
-- ARGV: the consumer group, the topic's retention in milliseconds ('' for an external stream, which is never trimmed).
redis.call('HDEL', KEYS[2], '-')  -- a no-op write; see acquire.lua
local newest = redis.call('XREVRANGE', KEYS[1], '+', '-', 'COUNT', 1)[1]
if redis.call('EXISTS', KEYS[1]) == 1 then
  redis.call('XGROUP', 'DESTROY', KEYS[1], ARGV[1])
end
redis.call('DEL', KEYS[2], KEYS[3], KEYS[4], KEYS[5])
-- Retries that became due are entries of the stream. Other groups would report their removal as a loss.
redis.call('HSET', KEYS[2], 'deleted', 1, 'retries-after', newest and newest[1] or '0-0')
if newest and ARGV[2] ~= '' and #redis.call('XINFO', 'GROUPS', KEYS[1]) == 0 then  -- no consumer is left to trim
  local time = redis.call('TIME')
  local now = time[1] * 1000 + math.floor(time[2] / 1000)
  redis.call('XTRIM', KEYS[1], 'MINID', string.format('%.0f-0', math.max(0, now - ARGV[2])))
end
return 1
