// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"testing"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/quantised"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// completeModel returns the only model of a state, as the planner gets it.
func completeModel(st *store.State) reconcile.Model {
	models := new(convert.ModelCache).Models(st.Models)
	CompleteModels(models, st)
	return models[0]
}

func TestHoldersCompleteTheProductsOfOlderRecords(t *testing.T) {
	record := &pb.ModelRecord{Id: "m", Weights: []*pb.WeightEntry{{Name: "a.bias", Dtype: "BF16"}, {Name: "a.weight", Dtype: "F8_E4M3"}}}
	for products, want := range map[string]quantised.Product{
		"": quantised.Unspecified, ",codes": quantised.InCodes, ",full": quantised.FullPrecision, ",codes,codes": quantised.Unspecified,
	} {
		st := &store.State{
			Models: map[string]store.Entry[*pb.ModelRecord]{"m": {Value: record}},
			Holders: map[store.NodeOf]store.Entry[*pb.HolderRecord]{
				{Of: "m", Node: "older"}: {Value: &pb.HolderRecord{Model: "m"}},
				{Of: "m", Node: "newer"}: {Value: &pb.HolderRecord{Model: "m", Products: products}},
			},
		}
		if got := completeModel(st).Products["a.weight"]; got != want {
			t.Errorf("holder with %q: got %q, want %q", products, got, want)
		}
	}
}

func TestAttentionPreferenceComesFromTheRecordOrAHolder(t *testing.T) {
	for _, c := range []struct{ record, holder bool }{{false, false}, {true, false}, {false, true}} {
		st := &store.State{
			Models: map[string]store.Entry[*pb.ModelRecord]{"m": {Value: &pb.ModelRecord{Id: "m", PrefersInt8Attention: c.record}}},
			Holders: map[store.NodeOf]store.Entry[*pb.HolderRecord]{
				{Of: "m", Node: "older"}: {Value: &pb.HolderRecord{Model: "m"}},
				{Of: "m", Node: "newer"}: {Value: &pb.HolderRecord{Model: "m", PrefersInt8Attention: c.holder}},
			},
		}
		if got := completeModel(st).PrefersInt8Attention; got != (c.record || c.holder) {
			t.Errorf("%+v: got %t", c, got)
		}
	}
}
