// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import "fmt"

// UnsupportedError is the error for a model that does not support sequence parallelism. Typically an operation other
// than attention combines several tokens, as a convolution does.
type UnsupportedError struct {
	Arch, Part string
	Why        string
}

func (e *UnsupportedError) Error() string {
	return fmt.Sprintf("%s cannot be cut by tokens: %s: %s; cut it by layers", e.Arch, e.Part, e.Why)
}
