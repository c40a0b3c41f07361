// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"fmt"

	"github.com/distorch/distorch/transport/identity"
)

// requireOperatorOrClient refuses every caller except an operator and a client that the HTTPS
// endpoint has admitted.
func requireOperatorOrClient(ctx context.Context) error {
	if _, ok := Client(ctx); ok {
		return nil
	}
	return requireOperator(ctx)
}

// requireOperator refuses every caller except an operator.
func requireOperator(ctx context.Context) error {
	if name, ok := Client(ctx); ok {
		return fmt.Errorf("client %s: %w: this call requires an operator's certificate", name, errForbidden)
	}
	if ctx.Value(operatorKey{}) != nil {
		return nil
	}
	p, err := identity.PeerFromContext(ctx)
	if err != nil {
		return err
	}
	if p.Role != identity.RoleOperator {
		return fmt.Errorf("%s: %w: this call requires an operator's certificate", p, errForbidden)
	}
	return nil
}

type clientKey struct{}

// OnBehalf marks a call within this process as made for a client. The HTTPS endpoint uses it
// after it has checked the client's token and scope.
func OnBehalf(ctx context.Context, client string) context.Context {
	return context.WithValue(ctx, clientKey{}, client)
}

type operatorKey struct{}

// AsOperator gives a call within this process an operator's rights. The HTTPS endpoint uses it
// after it has checked the dashboard's scope for that call.
func AsOperator(ctx context.Context) context.Context {
	return context.WithValue(context.WithValue(ctx, clientKey{}, nil), operatorKey{}, true)
}

// Client returns the client that OnBehalf has set.
func Client(ctx context.Context) (name string, ok bool) {
	name, ok = ctx.Value(clientKey{}).(string)
	return name, ok
}

// clientOf returns the client that a call is made for, or "" for an operator's call.
func clientOf(ctx context.Context) string {
	name, _ := Client(ctx)
	return name
}
