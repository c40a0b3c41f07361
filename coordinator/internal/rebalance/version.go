// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rebalance

import (
	"fmt"

	"github.com/distorch/distorch/store"
)

// InputsVersion returns a text that changes whenever an input of planning changes.
func InputsVersion(st *store.State) string { return fmt.Sprint(fingerprintOf(st)) }
