// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/base/devicename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// checkExcludes returns an error unless every exclude names a node or a device, and every coordinator obeys it.
func (pr *proposer) checkExcludes(st *store.State, excludes []string) error {
	isSupported := allCoordinators(pr.snapshots.coordinators, (*pb.CoordinatorRecord).GetExcludesDevices)
	for _, name := range excludes {
		if err := checkDeviceName(st, name); err != nil {
			return fmt.Errorf("exclude: %w", err)
		}
		if _, device := devicename.Split(name); device != "" && !isSupported {
			return status.Errorf(codes.FailedPrecondition, "a coordinator of the cluster is too old to exclude %s; "+
				"install this version of distorch on all that `distorch coordinators` lists", name)
		}
	}
	return nil
}

// checkDeviceName returns an error unless a name is that of a node, or NODE/DEVICE of a working or lost device. It
// accepts any device of an absent node, which stays excluded when it returns.
func checkDeviceName(st *store.State, name string) error {
	if err := devicename.Check(name); err != nil {
		return &InvalidError{err}
	}
	node, device := devicename.Split(name)
	if absentError(st, node) != nil {
		return nil
	}
	if err := knownNode(st, node); err != nil || device == "" {
		return err
	}
	record, err := findNode(st, node)
	if err != nil {
		return err
	}
	var known []string
	for _, d := range record.GetDevices() {
		known = append(known, d.GetName())
	}
	for _, d := range record.GetLost() {
		known = append(known, d.GetName())
	}
	if !slices.Contains(known, device) {
		return invalid("node %s has no device %.40q; name one of %s", record.GetName(), device, strings.Join(known, ", "))
	}
	return nil
}
