// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !windows

package firewall

import "errors"

// Open returns errors.ErrUnsupported, because this system is not Windows.
func Open() (Firewall, error) { return Firewall{}, errors.ErrUnsupported }

// OpenFor returns errors.ErrUnsupported, because this system is not Windows.
func OpenFor(string) (Firewall, error) { return Open() }
