// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/devicename"
	"github.com/distorch/distorch/store"
)

// checkExcludes returns an error unless every exclude names a node or a device.
func checkExcludes(st *store.State, excludes []string) error {
	for _, name := range excludes {
		if err := checkDeviceName(st, name); err != nil {
			return fmt.Errorf("exclude: %w", err)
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
