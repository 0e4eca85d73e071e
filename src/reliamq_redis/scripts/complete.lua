-- Mark an effect as done, unless a later lease was granted or the effect is already done.
-- KEYS: the lease.
-- ARGV: the fencing token; how many milliseconds to keep the record; '1' if this repeats a call whose reply was lost,
-- in which case a completion under the same token counts as success; the result, if there is one.
-- Returns 1 on success, otherwise 0.
local state = redis.call('HMGET', KEYS[1], 'token', 'done')
local newest = tonumber(state[1] or 0)
if newest > tonumber(ARGV[1]) or (state[2] and (newest < tonumber(ARGV[1]) or ARGV[3] ~= '1')) then
  return 0
end
redis.call('HSET', KEYS[1], 'token', ARGV[1], 'done', 1)
redis.call('HDEL', KEYS[1], 'until', 'renewed', 'claim')
if ARGV[4] then
  redis.call('HSET', KEYS[1], 'result', ARGV[4])
end
redis.call('PEXPIRE', KEYS[1], ARGV[2])
return 1
