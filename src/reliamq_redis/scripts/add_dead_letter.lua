-- Store a dead letter, replacing an earlier one of the same message.
-- If another message has its plain name, it gets its qualified name.
-- KEYS: the index of all dead letters, the hash of its plain name, the hash of its qualified name.
-- ARGV: its plain name, its qualified name, when it was dead-lettered (microseconds), its fields and values.
local function holds_another_message(hash)
  if redis.call('EXISTS', hash) == 0 then
    return false
  end

  local values = {}
  for index = 4, #ARGV, 2 do
    values[ARGV[index]] = ARGV[index + 1]
  end

  -- The fields of the fingerprint. HGET returns false for a missing field.
  for _, field in ipairs({'header-tenant', 'type', 'data'}) do
    if redis.call('HGET', hash, field) ~= (values[field] or false) then
      return true
    end
  end
  return false
end

local hash = KEYS[2]
local name = ARGV[1]
if redis.call('EXISTS', KEYS[3]) == 1 or holds_another_message(hash) then
  hash = KEYS[3]
  name = ARGV[2]
end

redis.call('DEL', hash)
redis.call('HSET', hash, unpack(ARGV, 4))
redis.call('ZADD', KEYS[1], ARGV[3], name)
return 1
