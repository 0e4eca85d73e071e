-- Store the long retries of an external stream with a partition of the return topic. Idempotent.
-- KEYS: the due times of that partition's postponed retries, their entries. fetch.lua appends them when they are due.
-- ARGV, for each message: a unique name, the delay in milliseconds, the number of fields and values, those fields and
-- values.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local place = 1
while place <= #ARGV do
  local last = place + 2 + ARGV[place + 2]
  redis.call('HSET', KEYS[2], ARGV[place], cmsgpack.pack({unpack(ARGV, place + 3, last)}))
  redis.call('ZADD', KEYS[1], now + ARGV[place + 1], ARGV[place])
  place = last + 1
end
return 1
