-- Raise the number of a topic's partitions, and remember the number with which it was created. Idempotent.
-- KEYS: the topic's configuration hash.
-- ARGV: the new number. A higher stored number is kept.
-- Returns 0 if the topic does not exist, and otherwise 1.
local count = redis.call('HGET', KEYS[1], 'lanes')
if not count then
  return 0
end
if tonumber(ARGV[1]) > tonumber(count) then
  redis.call('HSET', KEYS[1], 'initial-lanes', redis.call('HGET', KEYS[1], 'initial-lanes') or count)
  count = ARGV[1]
end
redis.call('HSET', KEYS[1], 'lanes', count)  -- also if unchanged, because WAIT covers only writes of its own connection
return 1
