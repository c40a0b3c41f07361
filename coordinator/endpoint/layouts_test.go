// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"bytes"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Numbers of rows that a table does not have are refused by name before an
// engine sees them.
func TestRowsOutsideATable(t *testing.T) {
	l := layouts{rows: map[string]int64{"rows": 5}, conditioning: graph.Layout{
		Values: []graph.Tensor{{Name: "rows", Shape: tensor.Shape{2}, DType: tensor.F32, Bytes: 8}}, Bytes: 8,
	}}
	for second, want := range map[float32]string{
		4: "", 5: "tensor rows has 5 at 1, must be a whole number from 0 to 4", 0.5: "0.5 at 1", -1: "-1 at 1",
	} {
		raw := make([]byte, 8)
		tensor.PutF32(raw, []float32{0, second})
		err := l.checkConditioning([]*pb.Tensor{{Name: "rows", Dtype: "F32", Shape: []int64{2}, Data: raw}})
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("row %v of 5: %v, want %q", second, err, want)
		}
	}
}

// An input of the step that is empty at the request's dimensions may be left out.
func TestEmptyInputOfAStep(t *testing.T) {
	value := func(name string, at, bytes tensor.Bytes) graph.Tensor {
		return graph.Tensor{Name: name, Shape: tensor.Shape{int64(bytes) / 4}, DType: tensor.F32, Bytes: bytes, Place: graph.Place{Offset: at}}
	}
	l := layouts{digestOffset: 8, step: graph.Layout{Values: []graph.Tensor{value("x", 0, 4), value("more", 4, 0), value("y", 4, 4)}, Bytes: 8 + graph.DigestBytes}}
	one := func(name string) *pb.Tensor {
		return &pb.Tensor{Name: name, Dtype: "F32", Shape: []int64{1}, Data: []byte(name + "...")}
	}
	got, err := l.encode(&Forward{Tensors: []*pb.Tensor{one("y"), one("x")}, Conditioning: strings.Repeat("00", graph.DigestBytes)}, nil)
	if all := bytes.Join(got, nil); err != nil || string(all) != "x...y..."+strings.Repeat("\x00", graph.DigestBytes) {
		t.Errorf("%q, %v", all, err)
	}
}
