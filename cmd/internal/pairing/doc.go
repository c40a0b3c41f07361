// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package pairing adds a PC to a cluster by numeric comparison: both PCs show six digits, a short
// authentication string of their TLS connection, and the user confirms that they are equal.
// docs/reference/security.md specifies the protocol.
//
// A coordinator runs Service, which an operator's process controls with Invite. The new PC calls
// Discover and Join. The commands, the setup manager and the coordinator's wiring import this package.
package pairing
