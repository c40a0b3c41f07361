// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package mdns announces a service on the local network. It is a multicast DNS responder (RFC 6762) for one
// service instance (RFC 6763), and can run beside Avahi or Bonjour.
//
// The coordinator's wiring imports it to announce the HTTPS endpoint. Announcements are neither secret nor
// authenticated, so clients must not trust them.
package mdns
