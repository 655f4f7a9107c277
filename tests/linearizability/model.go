package main

// A state is the latest grant of one key, and what has become of it.
type state struct {
	token  uint64
	status status
	// An evicted grant holds the key, but cannot be renewed or attached.
	isEvicted bool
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
			return isCurrent && !s.isEvicted && isNewer, state{token: c.Result.Token, status: held}
		}
		return s.status != held && isNewer, state{token: c.Result.Token, status: held}

	case heldBy:
		// A new token without an earlier granted result belongs to an undelivered grant.
		if isNewer {
			return s.status != held, state{token: c.Result.Token, status: undelivered}
		}
		if c.Method == renew && s.isEvicted {
			return false, s
		}
		return s.token == c.Result.Token && s.status != ended, s

	case evicted:
		s.isEvicted = true
		return isCurrent, s

	case free:
		return s.status != held, state{token: s.token, status: ended}

	case stale:
		// An evicted token is stale for a renewal. It is for a release too, which still ends it.
		if isCurrent && s.isEvicted && c.Method == renew {
			return true, s
		}
		if isCurrent && s.isEvicted && c.Method == release {
			return true, state{token: s.token, status: ended}
		}

		// Otherwise the current token can be stale only if its grant was undelivered, and has ended
		// by itself.
		if isCurrent {
			return s.status == undelivered, state{token: s.token, status: ended}
		}
		return true, s

	case gone, failed:
		// This also covers a failed call without effect, which historiesByKey lets Porcupine order
		// last.
		switch {
		case isCurrent && c.Method == evict:
			s.isEvicted = true
		case isCurrent && c.Method == release, isCurrent && c.Method == attach && !s.isEvicted:
			s = state{token: s.token, status: ended}
		}
		return true, s
	}

	panic("unknown result " + c.Result.Kind)
}
