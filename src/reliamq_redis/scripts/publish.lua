-- Append messages to a stream, except those that no consumer group would receive.
-- KEYS: the stream.
-- ARGV, for each message: its target group ('' for all groups, ' ' if no group is required); its chain number, or 0;
-- the number of fields and values; those fields and values. A chain is the messages of one key that must stay in order.
-- Returns, for each message: its entry id; false if it is unroutable; 0 if it was skipped because an earlier message of
-- its chain failed; or the server's error.
local groups, any = {}, false
if redis.call('EXISTS', KEYS[1]) == 1 then
  for _, info in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
    groups[info[2]], any = true, true
  end
end
local outcomes, stopped, place = {}, {}, 1
while place <= #ARGV do
  local group, chain, count = ARGV[place], ARGV[place + 1], tonumber(ARGV[place + 2])
  local outcome = 0
  if not stopped[chain] then
    if group == ' ' or any and (group == '' or groups[group]) then
      outcome = redis.pcall('XADD', KEYS[1], '*', unpack(ARGV, place + 3, place + 2 + count))
    else
      outcome = false
    end
    stopped[chain] = chain ~= '0' and type(outcome) ~= 'string'
  end
  outcomes[#outcomes + 1] = outcome
  place = place + 3 + count
end
return outcomes
