-- Remove a dead letter, unless the message has been dead-lettered again since it was read.
-- KEYS: the index of all dead letters, the hash of its plain name, the hash of its qualified name.
-- ARGV: its plain name, its qualified name, when it was dead-lettered (microseconds).
-- Returns the number removed: 0 or 1.
local function remove(hash, name)
  local died = redis.call('ZSCORE', KEYS[1], name)
  if not died or tonumber(died) ~= tonumber(ARGV[3]) then
    return false
  end
  redis.call('ZREM', KEYS[1], name)
  redis.call('DEL', hash)
  return true
end

if remove(KEYS[3], ARGV[2]) or remove(KEYS[2], ARGV[1]) then
  return 1
end
return 0
