// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

// SetPaused lets the tests of restarts pause the queue.
func (s *Server) SetPaused(isPaused bool) error { return s.setPaused(isPaused) }

// RetryUnreadable spares the tests the wait for the next attempt.
func (s *Server) RetryUnreadable() { s.dispatcher.retryUnreadable(s.term) }

// AcceptingAnyID lets a test give its prompts readable ids instead of UUIDs.
func (c Config) AcceptingAnyID() Config {
	c.acceptsAnyID = true
	return c
}
