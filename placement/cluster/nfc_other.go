// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !js

package cluster

import "golang.org/x/text/unicode/norm"

// toNFC returns text in Unicode Normalization Form C.
func toNFC(text string) string { return norm.NFC.String(text) }
