// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package directory

import (
	"cmp"
	"context"
	"errors"
	"sync"

	"google.golang.org/grpc/peer"

	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/transport/identity"
)

// CompareProtocols asks the coordinators at some host:port for their protocols. It returns the mismatch with the first
// one that speaks another, or nil. An error means that none has answered.
func CompareProtocols(ctx context.Context, creds *identity.Credentials, addresses []string) (*protocol.Mismatch, error) {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	mismatches, errs := make([]*protocol.Mismatch, len(addresses)), make([]error, len(addresses))
	var wg sync.WaitGroup
	for i, address := range addresses {
		wg.Go(func() {
			answer, err := ask(ctx, creds, address, &peer.Peer{})
			if errs[i] = err; err == nil {
				mismatches[i] = protocol.Compare("the coordinator at "+address, answer.GetProtocol(), creds.Self().Name)
			}
		})
	}
	wg.Wait()
	for _, err := range errs {
		if err == nil {
			return cmp.Or(mismatches...), nil
		}
	}
	return nil, errors.Join(append(errs, errors.New("no coordinator answers"))...)
}
