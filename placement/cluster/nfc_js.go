// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import "syscall/js"

// toNFC returns text in Unicode Normalization Form C. It calls the browser, because Go's tables
// would add about 50 kB to the gzipped planner.
func toNFC(text string) string {
	return js.Global().Get("String").New(text).Call("normalize", "NFC").String()
}
