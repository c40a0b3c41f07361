// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package specs

import (
	"reflect"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/families"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestParamsAreCachedByContent(t *testing.T) {
	model := wan.Model{Channels: 16, Hidden: 96, Heads: 4, MLP: 160, Context: 48}
	for model.Blocks = 3; model.Blocks <= 4; model.Blocks++ {
		values, err := arch.HyperParameters(model)
		if err != nil {
			t.Fatal(err)
		}
		record := &pb.ModelRecord{Id: "the same", Architecture: model.Arch(), HyperParameters: values}
		var want, got arch.Params
		parsing := testing.AllocsPerRun(1, func() { want, _ = families.Params(model.Arch(), values) })
		cached := testing.AllocsPerRun(1, func() { got, err = Params(record) })
		if err != nil || !reflect.DeepEqual(got, want) || cached > parsing/2 {
			t.Errorf("got %+v (%v) with %v allocations, want %+v with far fewer than %v", got, err, cached, want, parsing)
		}
		record.Architecture = "unknown"
		if _, err := Params(record); err == nil {
			t.Error("an unknown family got the cached hyper-parameters of another")
		}
	}
}
