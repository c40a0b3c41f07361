// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package qualitystore keeps the newest quality reports in etcd, where every coordinator sees them.
//
// The coordinator and coordinator/web import it.
package qualitystore

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/model/quality"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// maxReports bounds the space in etcd, together with the limits of quality.Decode.
const maxReports = 50

type entry = store.Entry[*pb.QualityReport]

// Reports reads and adds reports. Its errors are gRPC statuses.
type Reports interface {
	// Add validates and stores the JSON of a measurement. It first evicts the oldest reports beyond the bound.
	Add(ctx context.Context, measurement []byte) (quality.Report, error)
	// List returns the summaries of all reports, newest first.
	List(ctx context.Context) ([]quality.Summary, error)
	// Get returns one report.
	Get(ctx context.Context, id string) (quality.Report, error)
	// Publish is the live.Source of the kind quality.
	Publish(ctx context.Context, publish live.Publish)
}

// Server implements the Quality service and Reports.
type Server struct {
	pb.UnimplementedQualityServer
	Store *store.Store
	// Authorize returns a gRPC status error unless the caller may submit.
	Authorize func(context.Context) error
}

// Submit adds the report of an authorised caller.
func (s *Server) Submit(ctx context.Context, req *pb.QualityReport) (*pb.SubmitQualityResponse, error) {
	if err := s.Authorize(ctx); err != nil {
		return nil, err
	}
	report, err := s.Add(ctx, req.GetMeasurement())
	if err != nil {
		return nil, err
	}
	return &pb.SubmitQualityResponse{Id: report.ID}, nil
}

// Add implements Reports.
func (s *Server) Add(ctx context.Context, measurement []byte) (quality.Report, error) {
	m, err := quality.Decode(measurement)
	if err != nil {
		return quality.Report{}, status.Errorf(codes.InvalidArgument, "quality report: %v", err)
	}
	id := strings.ToLower(rand.Text()[:12])
	if err := s.put(ctx, id, m); err != nil {
		return quality.Report{}, status.Errorf(codes.Unavailable, "cannot store the quality report: %v", err)
	}
	return quality.Judge(id, time.Now().UTC(), m), nil
}

func (s *Server) put(ctx context.Context, id string, m quality.Measurement) error {
	previews := m.Previews
	m.Previews = nil
	data, err := json.Marshal(m) // without unknown fields
	if err != nil {
		return err
	}
	stored, err := listNewestFirst(ctx, s.Store)
	if err != nil {
		return err
	}
	for _, e := range stored[min(len(stored), maxReports-1):] {
		if r, _ := judge(e); r.Rendering != nil {
			_ = store.Delete(ctx, s.Store, store.QualityPreviewsKey(r.ID), 0) // see putPreviews
		}
		if err := store.Delete(ctx, s.Store, store.QualityKey(e.Part(1)), 0); err != nil {
			return err
		}
	}
	if previews != nil && m.Rendering != nil { // first, because the dashboard reads a new report at once
		s.putPreviews(ctx, id, previews)
	}
	_, err = store.Create(ctx, s.Store, store.QualityKey(id), &pb.QualityReport{Measurement: data, UnixNanos: time.Now().UnixNano()})
	return err
}

// putPreviews ignores errors, because the role of an external etcd may not allow the previews' keys.
func (s *Server) putPreviews(ctx context.Context, id string, previews *quality.Previews) {
	if data, err := json.Marshal(previews); err == nil {
		_, _ = store.Create(ctx, s.Store, store.QualityPreviewsKey(id), &pb.QualityReport{Measurement: data})
	}
}

// readPreviews returns nil if the previews cannot be read. The report is useful without them.
func (s *Server) readPreviews(ctx context.Context, id string) *quality.Previews {
	var previews quality.Previews
	e, err := store.Get(ctx, s.Store, store.QualityPreviewsKey(id))
	if err != nil || json.Unmarshal(e.Value.GetMeasurement(), &previews) != nil {
		return nil
	}
	return &previews
}

func listNewestFirst(ctx context.Context, st *store.Store) ([]entry, error) {
	all, err := store.List(ctx, st, store.QualityReports())
	slices.SortFunc(all.Entries, func(a, b entry) int { return cmp.Compare(b.Created, a.Created) })
	return all.Entries, err
}

// judge returns false for a record that this version cannot read.
func judge(e entry) (quality.Report, bool) {
	m, err := quality.Decode(e.Value.GetMeasurement())
	if err != nil {
		return quality.Report{}, false
	}
	return quality.Judge(e.Part(1), time.Unix(0, e.Value.GetUnixNanos()).UTC(), m), true
}

// List implements Reports.
func (s *Server) List(ctx context.Context) ([]quality.Summary, error) {
	stored, err := listNewestFirst(ctx, s.Store)
	if err != nil {
		return nil, status.Errorf(codes.Unavailable, "cannot read the quality reports: %v", err)
	}
	summaries := []quality.Summary{}
	for _, e := range stored {
		if r, ok := judge(e); ok {
			summaries = append(summaries, r.Summary)
		}
	}
	return summaries, nil
}

// Get implements Reports.
func (s *Server) Get(ctx context.Context, id string) (quality.Report, error) {
	if id != "" && len(id) <= 64 && strings.Trim(id, "abcdefghijklmnopqrstuvwxyz0123456789") == "" {
		e, err := store.Get(ctx, s.Store, store.QualityKey(id))
		if err != nil && !errors.Is(err, store.ErrNotFound) {
			return quality.Report{}, status.Errorf(codes.Unavailable, "cannot read quality report %s: %v", id, err)
		}
		if r, ok := judge(e); ok {
			if r.Rendering != nil {
				r.Previews = s.readPreviews(ctx, id)
			}
			return r, nil
		}
	}
	return quality.Report{}, status.Errorf(codes.NotFound, "there is no quality report %.64q; the cluster keeps only the newest %d", id, maxReports)
}

// Publish implements Reports.
func (s *Server) Publish(ctx context.Context, publish live.Publish) {
	summaries := map[string]quality.Summary{}
	// Watch repairs broken connections, and returns when ctx ends.
	_ = store.Watch(ctx, s.Store, store.QualityReports(), func(c store.Change[*pb.QualityReport]) error {
		maps.DeleteFunc(summaries, func(id string, _ quality.Summary) bool {
			return c.Reset || slices.Contains(c.Deleted, store.QualityKey(id).String())
		})
		for _, e := range c.Entries {
			if r, ok := judge(e); ok {
				summaries[r.ID] = r.Summary
			}
		}
		publish("quality", live.Objects(summaries))
		return nil
	})
}
