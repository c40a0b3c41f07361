// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import "strings"

// RefuseRelatives rejects a related model that has a family's markers but computes something else. Each entry of
// all is a tensor prefix that only such a model has, and that model's name. runs is the advice on supported
// models.
func RefuseRelatives(own map[string]Tensor, all [][2]string, runs string) error {
	for _, r := range all {
		if HasPrefix(own, r[0]) {
			return Unsupported("variant", "this is %s; %s", r[1], runs)
		}
	}
	return nil
}

// HasPrefix reports whether any tensor's name begins with prefix.
func HasPrefix(own map[string]Tensor, prefix string) bool {
	for name := range own {
		if strings.HasPrefix(name, prefix) {
			return true
		}
	}
	return false
}
