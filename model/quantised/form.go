// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quantised

import (
	"fmt"
	"strings"

	"github.com/distorch/distorch/model/tensor"
)

// Tensor is an entry of a checkpoint's header.
type Tensor struct {
	Name  string
	DType tensor.DType
	Shape tensor.Shape
}

// Form has the properties of a quantised tensor that its dtype does not cover. The zero value describes a tensor
// whose elements are its values.
type Form struct {
	// Scale multiplies every value, with one rounding to float32. 0 means no scale.
	Scale float32
	// Product restricts how the layer may be multiplied.
	Product Product
	// InputScale divides the layer's input before a kernel rounds it to the weight's format. It is 0
	// if the file has none, and may be InvalidInputScale.
	InputScale float32
	// Copies is set if the reader also offers the tensor in other dtypes. See [CopyName].
	Copies bool
	// Refused is a *Refusal if the tensor cannot be read as a weight.
	Refused error
}

// CopyName returns the name of a tensor's converted copy, which includes its scale. Copies allow one weight to be
// assembled from tensors with different dtypes or scales. Every tensor has a copy in F32. An F8_E4M3 tensor whose
// rows are whole blocks also has one in F8_E4M3_B64.
func CopyName(d tensor.DType, name string) string { return d.String() + ":" + name }

// OriginalName returns the name of the tensor behind a copy. It returns other names unchanged.
func OriginalName(name string) string { return name[strings.IndexByte(name, ':')+1:] }

// Refusal is the error for a weight that cannot be read.
type Refusal struct {
	Unsupported bool // the file is valid, but this build does not read its format
	Message     string
}

func (r *Refusal) Error() string { return r.Message }

const otherFile = "use a GGUF, fp8 or bf16 file of the same model"

func foreign(format string, args ...any) *Refusal {
	return &Refusal{true, fmt.Sprintf(format, args...) + ": " + otherFile}
}

func broken(format string, args ...any) *Refusal {
	return &Refusal{false, fmt.Sprintf(format, args...)}
}
