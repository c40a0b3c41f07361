// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"net/url"
	"slices"
	"strings"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// LoRAs makes a deployment have LoRAs that clients brought, by digest.
type LoRAs interface {
	loraCache
	loraPreparer
	fileKeeper

	// Ensure returns when the deployment's active plan has all of the digests
	// (adding them to its spec where it has them not), or an error that names the
	// one at fault. file gives the blob's path.
	Ensure(ctx context.Context, deployment string, digests []string, file func(digest string) (path string, err error)) error
}

// maxLoRAs bounds those of one forward.
const maxLoRAs = 32

// loraUse is one of a forward's LoRAs. The order changes nothing: what they add
// is summed.
type loraUse struct {
	Digest   string  `json:"digest"`
	Strength float64 `json:"strength"`
}

func digests(uses []loraUse) []string {
	var out []string
	for _, u := range uses {
		out = append(out, u.Digest)
	}
	return out
}

// strengths are those of a forward, by LoRA id.
func strengths(uses []loraUse) []map[string]float32 {
	if len(uses) == 0 {
		return nil
	}
	out := map[string]float32{}
	for _, u := range uses {
		out[u.Digest] += float32(u.Strength)
	}
	return []map[string]float32{out}
}

// ensure makes the deployment have a forward's LoRAs, and marks them as used.
// loaded says that they are there already: then their blobs need not be.
func (s *Server) ensure(ctx context.Context, deployment string, uses []loraUse, loaded bool) error {
	switch {
	case len(uses) == 0:
		return nil
	case s.cfg.LoRAs == nil:
		return fail(CodeBadRequest, "this coordinator accepts no LoRAs from clients; put the file into a node's models.dirs and deploy with it")
	}
	var gone []string
	for _, d := range digests(uses) {
		if _, _, ok := s.blobs.Use(d); !ok && !loaded && !slices.Contains(gone, d) {
			gone = append(gone, d)
		}
	}
	if len(gone) > 0 {
		return missing(gone...)
	}
	return s.cfg.LoRAs.Ensure(ctx, deployment, digests(uses), s.blobs.Path)
}

// loraCache is the part of LoRAs that evicts idle ones.
type loraCache interface {
	Pin(digests []string) (release func())
	Trim(ctx context.Context, deployment string, digests []string) error
}

// pinLoRAs keeps a forward's LoRAs from being evicted until release is called.
func (s *Server) pinLoRAs(f *forwardRequest) (release func()) {
	if cache := s.cfg.LoRAs; cache != nil {
		return cache.Pin(digests(f.loras))
	}
	return func() {}
}

// trimLoRAs evicts idle LoRAs that would slow a run which is about to begin. It reports whether the
// plan has any LoRA of a client that the run does not use.
func (s *Server) trimLoRAs(ctx context.Context, p *pb.Plan, f *forwardRequest) (hasOthers bool, err error) {
	own := digests(f.loras)
	cache := s.cfg.LoRAs
	if cache == nil || !slices.ContainsFunc(p.GetLoras(), func(l *pb.LoRA) bool { return l.GetBrought() && !slices.Contains(own, l.GetId()) }) {
		return false, nil
	}
	return true, cache.Trim(ctx, p.GetDeployment(), own)
}

// loraPreparer is the part of LoRAs that sets them before a deployment loads.
type loraPreparer interface {
	Prepare(ctx context.Context, deployment string, isSecond bool, digests []string, file func(digest string) (path string, err error))
}

// runLoRAs are the LoRAs that a run will use on one model of a deployment.
type runLoRAs struct {
	isSecond bool
	digests  []string
}

// readRunLoRAs returns the LoRAs in the query of a request for a deployment.
func readRunLoRAs(q url.Values) (all []runLoRAs, err error) {
	for i, key := range []string{"loras", "second_loras"} {
		listed := strings.FieldsFunc(q.Get(key), func(r rune) bool { return r == ',' })
		if len(listed) > maxLoRAs || slices.ContainsFunc(listed, func(d string) bool { return !isDigest(d) }) {
			return nil, fail(CodeBadRequest, "%s=%.80s: give the SHA-256 of at most %d LoRAs, separated by commas", key, q.Get(key), maxLoRAs)
		}
		if q.Has(key) {
			all = append(all, runLoRAs{i > 0, listed})
		}
	}
	return all, nil
}

// prepareLoRAs has a deployment load with a run's LoRAs. It must precede the claim that starts the load.
func (s *Server) prepareLoRAs(ctx context.Context, deployment string, all []runLoRAs) {
	if preparer := s.cfg.LoRAs; preparer != nil {
		for _, l := range all {
			preparer.Prepare(ctx, deployment, l.isSecond, l.digests, s.blobs.Path)
		}
	}
}
