-- Create the missing consumer groups of an added partition, at the start of its stream. Idempotent.
-- KEYS: the stream.
-- ARGV: the names of the groups.
local existing = {}
for _, info in ipairs(redis.pcall('XINFO', 'GROUPS', KEYS[1])) do  -- fails if the stream does not exist
  existing[info[2]] = true
end
for _, group in ipairs(ARGV) do
  if not existing[group] then
    redis.call('XGROUP', 'CREATE', KEYS[1], group, '0', 'MKSTREAM')
  end
end
return 1
