// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"fmt"
	"io"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// outputTensor is a tensor of a response, and the range of the answer's output that holds it.
type outputTensor struct {
	safetensors.Entry
	offset, length int64
	isNarrowed     bool // the range holds float32 values, which are converted to Entry.DType
}

// outputs returns the tensors of an answer.
func (f *forwardRequest) outputs(res *endpoint.Answer) ([]outputTensor, error) {
	if f.recorded != nil {
		return f.recorded.outputs(res)
	}
	size := res.Output().Size()
	if want, err := tensor.Shape(res.Shape).Bytes(tensor.F32); err != nil || int64(want) != size {
		return nil, fmt.Errorf("it has %d bytes, which is not the size of F32 %v", size, res.Shape)
	}
	return []outputTensor{{safetensors.Entry{Name: "out", DType: f.xType, Shape: res.Shape}, 0, size, f.xType != tensor.F32}}, nil
}

// writeTo sends the tensor's bytes in chunks, so that it needs no copy of the whole output.
func (t outputTensor) writeTo(w io.Writer, res *endpoint.Answer) error {
	var values []float32
	var narrowed []byte
	return res.EachChunk(t.offset, t.length, func(chunk []byte) error {
		if t.isNarrowed {
			n := len(chunk) / tensor.F32.Size()
			if values == nil { // the first chunk is the largest
				values, narrowed = make([]float32, n), make([]byte, n*t.DType.Size())
			}
			if err := tensor.ToF32(values[:n], chunk, tensor.F32); err != nil {
				return err
			}
			chunk = narrowed[:n*t.DType.Size()]
			if err := tensor.PutFloats(chunk, values[:n], t.DType); err != nil {
				return err
			}
		}
		_, err := w.Write(chunk)
		return err
	})
}
