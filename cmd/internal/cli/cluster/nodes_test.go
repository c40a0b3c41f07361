// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/internal/problems"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// TestLeaseThatEnds: the last second of a lease is no whole one.
func TestLeaseThatEnds(t *testing.T) {
	for left, want := range map[float64]string{17: "20 s", 7: "7 of 20 s", 0: "0 of 20 s"} {
		if cells := newLivenessView(&pb.NodeSigns{LeaseSeconds: 20, LeaseLeftSeconds: left}).cells(); cells[0] != want {
			t.Errorf("%v s left: %q, want %q", left, cells[0], want)
		}
	}
}

func TestRowNamesTheDeviceOfEachRate(t *testing.T) {
	v := nodeView{Devices: []deviceView{
		{Name: "cpu", Threads: 8, ISA: "avx2", Rates: []rateView{{DType: "bf16", Linear: 4e11}}},
		{Name: "cuda:0", ISA: "sm_86", Rates: []rateView{{DType: "bf16", Linear: 6e13}, {DType: "f16", Linear: 6e13}}},
	}}
	const want = "|8 avx2, sm_86|cpu: bf16 400 GFLOP/s, cuda:0: bf16 60.0 TFLOP/s, f16 60.0 TFLOP/s|"
	if got := strings.Join(v.row(), "|"); !strings.Contains(got, want) {
		t.Errorf("got %q, want %q in it", got, want)
	}
}

func TestRowNamesANodeOfAnotherProtocol(t *testing.T) {
	v := nodeView{Name: "attic", State: "ready", Condition: problems.OtherProtocol}
	if got := strings.Join(v.row(), "|"); !strings.HasPrefix(got, "attic||other version|") {
		t.Errorf("got %q, want the state \"other version\"", got)
	}
}

func TestReasonOfALossIsBelowTheTable(t *testing.T) {
	v := nodeView{Name: "den", Lost: []lostView{{"cpu", "it\nhangs"}}}
	if row := strings.Join(v.row(), "|"); !strings.Contains(row, "|cpu (lost)|") {
		t.Errorf("row %q", row)
	}
	var below strings.Builder
	record := &pb.NodeRecord{Name: "den", Lost: []*pb.LostDevice{{Name: "cpu", Reason: "it\nhangs"}}}
	_, v.Problems = describeProblems(&pb.NodeStatus{Record: record, Problems: problems.List(problems.Node{Record: record}, time.Now())})
	if err := writeProblems(&below, []nodeView{v, {Name: "attic"}}); err != nil || !strings.Contains(below.String(), "den cannot use cpu: it hangs\n") {
		t.Errorf("below the table: %q, %v", below.String(), err)
	}
}
