// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package history

import "log/slog"

// TokenChanged is the event for a token that was created, revoked or resumed. It contains no secret.
type TokenChanged struct {
	Role    string `json:"role"`             // of the holder: agent, coordinator or client
	Client  string `json:"client,omitempty"` // a client's name
	Revoked bool   `json:"revoked,omitempty"`
	Resumed bool   `json:"resumed,omitempty"`
}

// Kind implements event.Event.
func (TokenChanged) Kind() string { return "token_changed" }

// Level implements event.Event.
func (TokenChanged) Level() slog.Level { return slog.LevelInfo }

// Text implements event.Event.
func (e TokenChanged) Text() string {
	switch {
	case e.Resumed:
		return "the token of client " + e.Client + " was resumed"
	case e.Revoked && e.Client == "":
		return "a join token for " + e.Role + "s was revoked"
	case e.Revoked:
		return "the token of client " + e.Client + " was revoked"
	case e.Client != "":
		return "a token for client " + e.Client + " was created"
	}
	return "a join token for " + e.Role + "s was created"
}
