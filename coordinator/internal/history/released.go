// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package history

import "strings"

// Texts in the plan changes of releases up to 0.2.0-beta.2, which have no failed_node or
// failed_device. Stored history keeps such events. Never change these texts.
const (
	releasedNode       = "node "
	releasedLostDevice = "lost device "
)

// releasedFailure returns the node and the device with which a released leader's reason begins.
// Either may be empty.
func releasedFailure(why string) (node, device string) {
	rest, ok := strings.CutPrefix(why, releasedNode)
	if !ok {
		return "", ""
	}
	node, rest, _ = strings.Cut(rest, " ")
	if rest, ok = strings.CutPrefix(rest, releasedLostDevice); ok {
		device, _, _ = strings.Cut(rest, ": ")
	}
	return strings.TrimRight(node, ",:"), device
}
