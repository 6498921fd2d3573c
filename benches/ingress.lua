-- For wrk in ingress.py: requests each host in turn. The argument is the number of hosts.
local requests, position = {}, 0

function init(arguments)
  for number = 1, tonumber(arguments[1]) do
    requests[number] = wrk.format("GET", "/", { Host = "site-" .. (number - 1) .. ".example.test" })
  end
end

function request()
  position = position % #requests + 1
  return requests[position]
end

-- In the words of h2load, so that one pattern reads both.
function done(summary)
  local errors = summary.errors
  local failed = errors.connect + errors.read + errors.write + errors.status + errors.timeout
  print(string.format("%d done, %d succeeded, %d failed", summary.requests, summary.requests - errors.status, failed))
end
