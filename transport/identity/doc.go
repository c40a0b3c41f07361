// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package identity authenticates machines. It provides the cluster's certificate authority, certificates that
// carry a role and a name, mutual TLS 1.3 configurations that check both, join tokens, and the protocol that
// exchanges a token for a certificate.
//
// The commands, the coordinator, the agent, store and the other transport packages import it. It must not
// import any of them, and reaches the token store through an interface.
//
// A certificate carries one URI, distorch://<cluster>/<role>/<id>. Every connection is authorised by that
// URI, never by an address. The id is derived from the public key, and the common name is the name that users
// see. A member's private key never leaves the machine that generated it. The CA's key is sent only to a
// machine that joins as a coordinator.
package identity
