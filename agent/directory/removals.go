// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package directory

import (
	"context"
	"errors"
	"fmt"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// ReportRemovals hands removals that the cluster's state lacks to the first coordinator that
// answers, and returns the ids of those that are in force.
func ReportRemovals(ctx context.Context, creds *identity.Credentials, addresses []string, removals map[string]*pb.RemovedRecord) ([]string, error) {
	report := func(address string) (*pb.ReportRemovalsResponse, error) {
		conn, err := dial(ctx, creds, address)
		if err != nil {
			return nil, err
		}
		defer conn.Close() //nolint:errcheck // nothing is in flight
		ctx, cancel := context.WithTimeout(ctx, askTimeout)
		defer cancel()
		return pb.NewRemovalsClient(conn).ReportRemovals(ctx, &pb.ReportRemovalsRequest{Removals: removals})
	}
	errs := []error{errors.New("no coordinator answers")}
	for _, address := range addresses {
		res, err := report(address)
		if err == nil {
			return res.GetRemoved(), nil
		}
		errs = append(errs, fmt.Errorf("coordinator %s: %w", address, err))
	}
	return nil, errors.Join(errs...)
}
