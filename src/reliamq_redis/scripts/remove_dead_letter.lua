-- Remove a dead letter, unless the message has been dead-lettered again since it was read.
-- KEYS: the index of all dead letters, this dead letter's hash.
-- ARGV: its name, when it was dead-lettered (microseconds).
-- Returns the number removed: 0 or 1.
local died = redis.call('ZSCORE', KEYS[1], ARGV[1])
if not died or tonumber(died) ~= tonumber(ARGV[2]) then
  return 0
end
redis.call('ZREM', KEYS[1], ARGV[1])
redis.call('DEL', KEYS[2])
return 1
