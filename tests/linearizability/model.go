package main

// A state is the latest grant of one key, and what has become of it.
type state struct {
	token  uint64
	status status
}

type status string

const (
	// A call has returned the grant, and only another call can end it.
	held status = "held"
	// The grant has ended, or there has been none.
	ended status = "ended"
	// No call returns the grant, because its reply was lost or its request was cancelled. It may
	// end at any time.
	undelivered status = "undelivered"
)

// step is the model of a fenced mutex. It reports whether the call can have had its result in
// state s, and returns the next state.
func step(s state, c call) (bool, state) {
	isCurrent := s.token == c.Token && s.status != ended
	isNewer := c.Result.Token > s.token

	switch c.Result.Kind {
	case granted:
		if c.Method == attach {
			return isCurrent && isNewer, state{token: c.Result.Token, status: held}
		}
		return s.status != held && isNewer, state{token: c.Result.Token, status: held}

	case heldBy:
		// A new token without an earlier granted result belongs to an undelivered grant.
		if isNewer {
			return s.status != held, state{token: c.Result.Token, status: undelivered}
		}
		return s.token == c.Result.Token && s.status != ended, s

	case free:
		return s.status != held, state{token: s.token, status: ended}

	case stale:
		// The current token can be stale only if its grant was undelivered, and has ended by itself.
		if isCurrent {
			return s.status == undelivered, state{token: s.token, status: ended}
		}
		return true, s

	case gone, failed:
		// This also covers a failed call without effect, which historiesByKey lets Porcupine order
		// last.
		if isCurrent && c.Method.endsToken() {
			return true, state{token: s.token, status: ended}
		}
		return true, s
	}

	panic("unknown result " + c.Result.Kind)
}
