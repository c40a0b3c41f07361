// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package wire streams a process's events to other processes over gRPC.
//
// The coordinator and the agent import it, because both serve their events.
package wire

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"

	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Tell answers a request from one process's journal: those before at once, and with
// follow those that come until ctx ends.
func Tell(ctx context.Context, j *event.Journal, from string, req *pb.EventsRequest, send func(*pb.EventsResponse) error) error {
	at, own := req.GetAfter(), j.Incarnation()
	if _, last := j.After(at, false); at > last || req.GetIncarnation() != "" && req.GetIncarnation() != own {
		at = 0 // of the process before this one
	}
	for first := true; ; first = false {
		records, last := j.After(at, req.GetAll())
		if at = last; first || len(records) > 0 {
			out := &pb.EventsResponse{Incarnation: own}
			for _, r := range records {
				p, err := toProto(from, r)
				if err != nil {
					return err
				}
				out.Events = append(out.Events, p)
			}
			if err := send(out); err != nil {
				return err
			}
		}
		if !req.GetFollow() {
			return nil
		}
		select {
		case <-j.Newer(at):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

func toProto(from string, r event.Record) (*pb.EventRecord, error) {
	fields, err := json.Marshal(r.Event)
	if err != nil {
		return nil, fmt.Errorf("event %s: %w", r.Event.Kind(), err)
	}
	return &pb.EventRecord{
		UnixNanos: r.Time.UnixNano(), From: from, Sequence: r.Sequence,
		Kind: r.Event.Kind(), Level: int32(r.Event.Level()), Text: strings.ToValidUTF8(r.Event.Text(), "\ufffd"), Fields: fields,
	}, nil
}
