// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"sync"
	"syscall"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/loopguard"
	"github.com/distorch/distorch/internal/base/oserror"
	"github.com/distorch/distorch/internal/base/pausefile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Registered follows the registered workers, as Config.Workers. A worker that an agent has registered is Closing
// during `distorch pause` on that node. An automatic pause does not count, because the worker's prompts may cause it.
func Registered(s *store.Store) func(ctx context.Context, fn func([]Registration)) error {
	return func(ctx context.Context, fn func([]Registration)) error {
		var mu sync.Mutex // guards both maps, and serialises the calls of fn
		var workers map[string]*pb.ComfyWorkerRecord
		var nodes map[string]*pb.NodeRecord
		report := func() {
			if workers != nil && nodes != nil {
				fn(listRegistrations(workers, nodes))
			}
		}
		g, ctx := errgroup.WithContext(ctx)
		g.Go(func() error { return store.Watch(ctx, s, store.ComfyWorkers(), mirrorChanges(&mu, &workers, report)) })
		g.Go(func() error { return store.Watch(ctx, s, store.Nodes(), mirrorChanges(&mu, &nodes, report)) })
		return g.Wait()
	}
}

// mirrorChanges returns a watch callback that updates records, by key, and calls onChange. It holds mu for both.
func mirrorChanges[T proto.Message](mu *sync.Mutex, records *map[string]T, onChange func()) func(store.Change[T]) error {
	return func(c store.Change[T]) error {
		mu.Lock()
		defer mu.Unlock()
		if c.Reset {
			*records = map[string]T{}
		}
		for _, key := range c.Deleted {
			delete(*records, key)
		}
		for _, e := range c.Entries {
			(*records)[e.Key] = e.Value
		}
		onChange()
		return nil
	}
}

func listRegistrations(workers map[string]*pb.ComfyWorkerRecord, nodes map[string]*pb.NodeRecord) (all []Registration) {
	for _, w := range workers {
		isPaused := nodes[store.NodeKey(w.GetNode()).String()].GetPause().GetCause() == pausefile.CauseOwner
		all = append(all, Registration{Name: w.GetName(), URL: w.GetUrl(), Closing: isPaused, SealedAuthorization: string(w.GetSealedAuthorization())})
	}
	return all
}

// Together merges several sources of registrations into one Config.Workers.
func Together(all ...func(ctx context.Context, fn func([]Registration)) error) func(ctx context.Context, fn func([]Registration)) error {
	return func(ctx context.Context, fn func([]Registration)) error {
		g, gctx := errgroup.WithContext(ctx)
		var mu sync.Mutex // guards lists, and serialises the calls of fn
		lists := make([][]Registration, len(all))
		for i, follow := range all {
			g.Go(func() error {
				return follow(gctx, func(workers []Registration) {
					mu.Lock()
					defer mu.Unlock()
					lists[i] = workers
					fn(slices.Concat(lists...))
				})
			})
		}
		return g.Wait()
	}
}

// Probe asks the ComfyUI at a URL of ParseURL's form for its version.
func Probe(ctx context.Context, url string) (version string, err error) {
	to, done := newProbe(ctx, url)
	defer done()
	raw, err := to.stats(ctx)
	if err != nil {
		return "", explainProbe(err)
	}
	var stats comfy.SystemStats
	if json.Unmarshal(raw, &stats) != nil || stats.System.ComfyUIVersion == "" && stats.System.PythonVersion == "" {
		return "", explainProbe(errors.New("/api/system_stats: the response is not from ComfyUI"))
	}
	return stats.System.ComfyUIVersion, nil
}

// explainProbe adds the fix to the error of a probe.
func explainProbe(err error) error {
	status, hasStatus := errors.AsType[*statusError](err)
	_, isUntrusted := errors.AsType[*tls.CertificateVerificationError](err)
	_, isUnknownHost := errors.AsType[*net.DNSError](err)
	connection, _ := errors.AsType[*net.OpError](err)
	fix := "another program answers there, so check the URL's scheme, port and path"
	switch {
	case errors.Is(err, loopguard.ErrOwnAPI):
		fix = "give the address of a ComfyUI, whose port is 8188 by default"
	case hasStatus && status.isDenial():
		return err
	case hasStatus && status.status >= http.StatusBadGateway:
		fix = "start the ComfyUI behind that proxy, or add it anyway with --no-check"
	case hasStatus && status.status < http.StatusBadRequest:
		fix = "redirects are not followed, so give the final URL"
	case isUntrusted:
		fix = "use a host name of its certificate, and have the coordinator's system trust the issuer"
	case isUnknownHost:
		fix = "check the host name, or add it anyway with --no-check"
	case connection != nil && connection.Op == "dial" || errors.Is(err, context.DeadlineExceeded) || oserror.Is(err, syscall.ECONNREFUSED):
		fix = "start it with --listen on an address that the coordinator can reach, or add it anyway with --no-check"
	}
	return fmt.Errorf("%w; %s", err, fix)
}

// Prompts returns the number of running and pending prompts of the ComfyUI at a URL of ParseURL's form.
func Prompts(ctx context.Context, url string) (int, error) {
	t := newTransport()
	defer t.CloseIdleConnections()
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	q, err := (api{base: url, http: newClient(t)}).queue(ctx)
	return len(q.running) + len(q.pending), err
}

// Proto returns the state as a message of the control API.
func (s WorkerState) Proto() *pb.ComfyWorker {
	out := &pb.ComfyWorker{
		Record: &pb.ComfyWorkerRecord{Name: s.Name, Url: s.URL}, Live: s.Live, Problem: s.Problem, Version: s.Version, Classes: uint32(s.Classes),
		Busy: s.Busy, Queued: uint32(s.Queued), Prompts: uint64(s.Prompts), Lost: uint64(s.Lost), Replaces: s.Replaces, Scaled: s.Scaled,
		Differences: s.Differences,
	}
	for _, d := range s.Devices {
		out.Devices = append(out.Devices, d.Name)
	}
	return out
}
