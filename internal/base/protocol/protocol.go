// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package protocol holds the number that two distorch processes must share to work together, and words the
// error for a peer with another number. There is no other negotiation between processes.
//
// Any package may import it. It is pure.
package protocol

import "fmt"

// Version is the protocol that this build speaks. Raise it with every change of the messages in proto, of the
// transport's frames, of the operation set, or of what a message means.
const Version = 5

// Mismatch describes two processes whose protocols differ.
type Mismatch struct {
	Text string // names both processes and their numbers
	Fix  string // names the process to upgrade
}

func (m *Mismatch) Error() string { return m.Text + "; " + m.Fix }

// Compare returns nil if a peer speaks Version. peer and self are names for people. A peer that sends no number,
// and therefore 0, speaks protocol 1.
func Compare(peer string, version uint32, self string) *Mismatch {
	version = max(version, 1)
	if version == Version {
		return nil
	}
	older, newer := peer, self
	if version > Version {
		older, newer = self, peer
	}
	return &Mismatch{
		Text: fmt.Sprintf("%s speaks protocol %d, but %s speaks protocol %d", peer, version, self, Version),
		Fix:  fmt.Sprintf("upgrade distorch on %s to the release of %s", older, newer),
	}
}
