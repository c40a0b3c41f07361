// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"errors"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
)

// Fetch has a node copy models from others, one after another, and tells how far it is.
func (c *Coordinator) Fetch(req *pb.FetchRequest, stream grpc.ServerStreamingServer[pb.FetchProgress]) error {
	ctx := stream.Context()
	st, err := c.read(ctx)
	if err != nil {
		return err
	}
	n, err := named(st, req.GetNode())
	if err != nil {
		return toStatus(err)
	}
	models, err := toFetch(st, n, req.GetModel())
	if err != nil {
		return toStatus(err)
	}
	names := modelNames(st)
	for _, id := range models {
		err := c.agents.Fetch(ctx, n.GetAddress(), n.GetId(), &pb.FetchRequest{Model: id}, func(p *pb.FetchProgress) error {
			p.Model, p.NodeId = names[id], n.GetId()
			return stream.Send(p)
		})
		if errors.Is(err, errUnconfigured) {
			return agentError(err)
		}
		if status.Code(err) == codes.Unimplemented {
			err = errors.New("its distorch is of an older version, which copies no models; update it")
		}
		if ctx.Err() != nil {
			return status.FromContextError(ctx.Err()).Err()
		}
		if err != nil {
			err = stream.Send(&pb.FetchProgress{Model: names[id], Node: n.GetName(), NodeId: n.GetId(), Error: short(transport.Reason(err), maxMessage)})
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// toFetch are the models and LoRAs that a node is to copy: the one that is named, or all
// of deployments that it has no file of.
func toFetch(st *store.State, n *pb.NodeRecord, ref string) ([]string, error) {
	if ref != "" {
		id, err := resolve(st, kindModel, ref)
		if lora, loraErr := resolve(st, kindLoRA, ref); err != nil && loraErr == nil {
			return []string{lora}, nil
		}
		return []string{id}, err
	}
	wanted := map[string]bool{}
	for _, e := range st.Specs {
		wanted[e.Value.GetModel()] = true
		for _, l := range e.Value.GetLoras() {
			wanted[l.GetId()] = !l.GetBrought()
		}
	}
	if len(wanted) == 0 {
		return nil, invalid("nothing is deployed; name the model that node %s is to copy", n.GetName())
	}
	maps.DeleteFunc(wanted, func(id string, use bool) bool {
		_, has := st.Holders[store.NodeOf{Of: id, Node: n.GetId()}]
		return has || !use
	})
	return slices.Sorted(maps.Keys(wanted)), nil
}

// copying says how far a node is with weights of others: "copied 6.1 of 11.9 GB from
// desktop, 52 s left".
func copying(c *pb.WeightsCopy) string {
	unit, name := 1e9, "GB"
	if c.GetTotalBytes() < 1e9 {
		unit, name = 1e6, "MB"
	}
	text := fmt.Sprintf("copied %.1f of %.1f %s", float64(c.GetCopiedBytes())/unit, float64(c.GetTotalBytes())/unit, name)
	if len(c.GetFrom()) > 0 {
		text += " from " + some(c.GetFrom())
	} else {
		text += "; no node that has the file answers now"
	}
	if left := c.GetLeft().AsDuration(); left > 0 && len(c.GetFrom()) > 0 && c.GetCopiedBytes() < c.GetTotalBytes() {
		text += fmt.Sprintf(", %.0f s left", max(1, left.Seconds()))
	}
	if len(c.GetWrong()) > 0 {
		text += "; " + some(c.GetWrong()) + " gave other bytes and is left out"
	}
	return text
}
