// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"net/netip"
)

type callerKey struct{}

type caller struct {
	name       string
	isOperator bool
}

// WithCaller returns a context for a request whose client has been admitted. An operator may
// change the work of other clients.
func WithCaller(ctx context.Context, name string, isOperator bool) context.Context {
	return context.WithValue(ctx, callerKey{}, caller{name, isOperator})
}

// Caller returns the client of a request, for shares and usage: a token's name, or else the
// client's IP address. It is the same when another coordinator has relayed the request.
func Caller(ctx context.Context) string {
	c, _ := ctx.Value(callerKey{}).(caller)
	return c.name
}

// IsOperator reports whether the client of a request may change the work of other clients.
func IsOperator(ctx context.Context) bool {
	c, _ := ctx.Value(callerKey{}).(caller)
	return c.isOperator
}

// callerAddress returns the IP address of a request's RemoteAddr, which is invalid if it has none.
func callerAddress(remote string) netip.Addr {
	at, err := netip.ParseAddrPort(remote)
	if err != nil {
		return netip.Addr{}
	}
	return at.Addr().Unmap().WithZone("")
}
