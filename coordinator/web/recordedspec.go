// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"errors"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/model/recording"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// maxGraphs bounds the graphs of one spec.
const maxGraphs = 8

// recordedBody is the part of a spec that asks for recorded graphs.
type recordedBody struct {
	Part   string   `json:"part"`
	Graphs []string `json:"graphs,omitempty"` // SHA-256 of their blobs; only in requests
}

// specRecorder is the part of Control that makes block tables.
type specRecorder interface {
	RecordSpec(context.Context, *pb.DeploymentSpec, coordinator.Recordings) (*pb.DeploymentSpec, error)
}

// fileKeeper is the part of LoRAs that serves uploaded files of recorded graphs to agents.
type fileKeeper interface {
	Keep(deployment, digest string, file func(digest string) (string, error)) (path string, err error)
}

// readSpec converts a spec for Plan and Deploy. A recorded one gets its block table.
func (s *Server) readSpec(ctx context.Context, c Client, b specBody, name string) (*pb.DeploymentSpec, error) {
	spec, err := b.proto(name)
	if err != nil || b.Recorded == nil {
		return spec, err
	}
	recordings, err := s.readRecordings(c, name, b.Recorded)
	if err != nil {
		return nil, err
	}
	return s.cfg.Control.RecordSpec(ctx, spec, recordings)
}

// readRecordings parses a spec's graphs, and keeps the uploaded files that they read. b may be nil.
func (s *Server) readRecordings(c Client, deployment string, b *recordedBody) (out coordinator.Recordings, err error) {
	if b == nil {
		return out, nil
	}
	if err := c.requireScope(coordinator.ScopeRecord); err != nil {
		return out, err
	}
	if len(b.Graphs) == 0 || len(b.Graphs) > maxGraphs {
		return out, fail(CodeBadRequest, "recorded.graphs has %d graphs; give 1 to %d", len(b.Graphs), maxGraphs)
	}
	var gone []string
	collect := func(digest string, err error) error { // so that one answer lists all missing blobs
		if e, ok := errors.AsType[*Error](err); !ok || e.Code != CodeMissingBlobs {
			return err
		}
		if !slices.Contains(gone, digest) {
			gone = append(gone, digest)
		}
		return nil
	}
	out.Blobs = map[string]string{}
	for _, digest := range b.Graphs {
		if !isDigest(digest) {
			return out, fail(CodeBadRequest, "recorded.graphs has %.80q; give the SHA-256 of a blob, as 64 lower-case hexadecimal digits", digest)
		}
		g, err := s.readGraph(digest)
		if err != nil {
			if err = collect(digest, err); err != nil {
				return out, err
			}
			continue
		}
		out.Graphs = append(out.Graphs, g.Graph)
		for _, file := range g.Graph.Files() {
			if blob, uploaded := strings.CutPrefix(file, recording.BlobPrefix); uploaded && out.Blobs[blob] == "" {
				if out.Blobs[blob], err = s.keepFile(deployment, blob); collect(blob, err) != nil {
					return out, err
				}
			}
		}
	}
	if len(gone) > 0 {
		return out, missing(gone...)
	}
	return out, nil
}

// keepFile has an uploaded file served to agents, and returns its path.
func (s *Server) keepFile(deployment, digest string) (string, error) {
	keeper := s.cfg.LoRAs
	if keeper == nil {
		return "", fail(CodeBadRequest, "this coordinator accepts no files from clients; put the file into a node's models.dirs")
	}
	return keeper.Keep(deployment, digest, s.blobs.Path)
}

// withFeasibility marks the error of a deployment that fits nowhere, so that a client can ask for less.
func withFeasibility(err error) error {
	if e, ok := errors.AsType[*coordinator.InfeasibleError](err); ok {
		return withFault(&Error{CodeConflict, e.Error(), map[string]any{"feasible": false}}, e.Fault)
	}
	return err
}
