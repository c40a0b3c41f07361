// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package specs

import (
	"fmt"

	"github.com/distorch/distorch/coordinator/internal/lru"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// parsedParams caches the results of Params by their content, for keys of up to 1 MiB in all.
var parsedParams = lru.New[string, arch.Params](0, 1<<20)

// Params returns a model's hyper-parameters, which the caller must not change. They are cached, because
// every prompt needs them several times, and checking them builds the model's whole graph.
func Params(r *pb.ModelRecord) (arch.Params, error) {
	key := fmt.Sprintf("%q %q", r.GetArchitecture(), r.GetHyperParameters()) // fmt sorts a map's keys
	if p, ok := parsedParams.Get(key); ok {
		return p, nil
	}
	p, err := families.Params(r.GetArchitecture(), r.GetHyperParameters())
	if err == nil {
		parsedParams.Add(key, p, len(key))
	}
	return p, err
}

// ParamsFor is Params for a deployment. If isCausal is set, it returns those of the causal variant.
func ParamsFor(r *pb.ModelRecord, isCausal bool) (arch.Params, error) {
	p, err := Params(r)
	if err != nil || !isCausal {
		return p, err
	}
	return families.Causal(p)
}
