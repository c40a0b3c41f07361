// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/distorch/distorch/coordinator/comfy/internal/reply"
	"github.com/distorch/distorch/coordinator/comfy/internal/userdata"
	"github.com/distorch/distorch/coordinator/comfy/internal/validate"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/base/panics"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/store/records"
)

// Config is what a Server is made of. Zero values of the bounds stand for the defaults.
type Config struct {
	Backend Backend
	// Dir keeps settings and user data, and uploads while they arrive.
	Dir string
	// Blobs holds the bodies of prompts and the history. Records requires it. If it is nil, they are in memory.
	Blobs blobstore.Store
	// Records makes the queue and the history durable. If it is nil, they are kept in memory only.
	Records records.Store
	// Allow are the networks besides loopback whose clients are answered.
	Allow []netip.Prefix
	// Origins are the origins (https://host:port) of other web pages that may use
	// the API; "*" is any.
	Origins []string

	// Resting says whether none of the workers is there that come and go with the queue,
	// so that what they have is known from earlier; nil: there are no such workers.
	Resting func() bool

	MaxUploadBytes int64 // of one request's body, 100 MiB; only uploads may exceed maxBufferedBody
	MaxPending     int   // prompts in the queue, 100,000
	MaxQueueBytes  int64 // of all prompts in the queue, 512 MiB
	HistoryEntries int   // 10,000
	HistoryBytes   int64 // 256 MiB
	MaxSockets     int   // WebSocket connections at once, 1024
	// BodyPause is how far a body may fall behind slowestBody, 30 s.
	BodyPause time.Duration
	Attempts  int // workers that may be lost with one prompt, 3

	// Order is OrderNumber, which is the default, or OrderFair.
	Order string
	// Weights are the clients' shares under OrderFair, by Caller. The default is 1.
	Weights map[string]float64

	// Events is told of prompts; may be nil.
	Events event.Sink
	Log    *slog.Logger

	// acceptsAnyID lets tests give their prompts readable ids.
	acceptsAnyID bool
}

func (c Config) withDefaults() Config {
	c.MaxUploadBytes = cmp.Or(c.MaxUploadBytes, 100<<20)
	c.MaxPending = cmp.Or(c.MaxPending, 100_000)
	c.MaxQueueBytes = cmp.Or(c.MaxQueueBytes, 512<<20)
	c.HistoryEntries = cmp.Or(c.HistoryEntries, 10_000)
	c.HistoryBytes = cmp.Or(c.HistoryBytes, 256<<20)
	c.MaxSockets = cmp.Or(c.MaxSockets, 1024)
	c.Order = cmp.Or(c.Order, OrderNumber)
	c.Attempts = cmp.Or(c.Attempts, 3)
	c.BodyPause = cmp.Or(c.BodyPause, 30*time.Second)
	if c.Records == nil {
		c.Records = &records.Memory{}
	}
	if c.Blobs == nil {
		c.Blobs = blobstore.NewMemory()
	}
	if c.Log == nil {
		c.Log = slog.New(slog.DiscardHandler)
	}
	return c
}

// maxBufferedBody limits a body that is read into memory, in bytes. Uploads go to a file instead.
const maxBufferedBody = 100 << 20

func (c Config) maxBufferedBytes() int64 { return min(c.MaxUploadBytes, maxBufferedBody) }

// Server is ComfyUI's API over a Backend.
type Server struct {
	*driver // the queue

	cat  validate.Catalogue
	user *userdata.Store
	logs logRing

	sockets *semaphore.Weighted
	bodies  *semaphore.Weighted // bytes of large bodies that are being read
	uploads *semaphore.Weighted
	open    sync.WaitGroup // sockets

	asked atomic.Bool // for a page or nodes that nobody could give

	dispatcher  *dispatcher
	batchRunner *batchRunner
	monitor     *monitor
}

const (
	uploadsAtOnce = 64
	// A body up to this size is not counted.
	smallBody = 1 << 20
	// slowestBody is bytes per second: a stalled client holds no one's place.
	slowestBody = 64 << 10
)

// New makes a server and its folders.
func New(cfg Config) (*Server, error) {
	if cfg.Records != nil && cfg.Blobs == nil {
		return nil, errors.New("a durable queue needs a blob store: set Config.Blobs")
	}
	cfg = cfg.withDefaults()
	if cfg.Order != OrderNumber && cfg.Order != OrderFair {
		return nil, fmt.Errorf("unknown order %q: set Config.Order to %s or %s", cfg.Order, OrderNumber, OrderFair)
	}
	if err := os.RemoveAll(filepath.Join(cfg.Dir, "tmp")); err != nil { // uploads that a crash cut off
		return nil, fmt.Errorf("folder of the ComfyUI API: %w", err)
	}
	if err := os.MkdirAll(filepath.Join(cfg.Dir, "tmp"), 0o700); err != nil {
		return nil, fmt.Errorf("folder of the ComfyUI API: %w", err)
	}
	s := &Server{
		driver: newDriver(cfg, newHub()), cat: validate.Catalogue{Source: cfg.Backend.ObjectInfo},
		sockets: semaphore.NewWeighted(int64(cfg.MaxSockets)),
		bodies:  semaphore.NewWeighted(max(cfg.maxBufferedBytes(), smallBody)),
		uploads: semaphore.NewWeighted(uploadsAtOnce),
	}
	s.dispatcher, s.batchRunner = newDispatcher(s.driver), newBatchRunner(s.driver)
	s.notify, s.onEnd, s.batches = s.note, s.batchRunner.countCrash, newBatches(s)
	s.dispatcher.checkLate = s.checkLate
	s.monitor = &monitor{dispatcher: s.dispatcher}
	var err error
	s.user, err = userdata.Open(context.Background(), userdata.Config{
		Dir: cfg.Dir, Blobs: cfg.Blobs, MaxBodyBytes: cfg.maxBufferedBytes(), Log: cfg.Log, Notify: s.note,
		Query: query, ReadBody: s.body, ReadObject: s.readJSON, Fail: s.trouble, RefuseForStorage: s.refuseForStorage,
	})
	if err != nil {
		return nil, fmt.Errorf("user data of the ComfyUI API: %w", err)
	}
	s.routes.own = s.listOwnSegments()
	return s, nil
}

// Run serves on l and runs the queue until ctx ends. Without Config.Records,
// the queue ends with it.
func (s *Server) Run(ctx context.Context, l net.Listener) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	server := NewHTTPServer(ctx, s.handler(), s.log)
	defer context.AfterFunc(ctx, func() { _ = server.Close() })() // requests in flight end with ctx
	var serving errgroup.Group
	err := s.RunQueue(ctx, func() {
		s.note("listening on %s", l.Addr())
		serving.Go(func() error {
			defer cancel()
			if err := server.Serve(l); !errors.Is(err, http.ErrServerClosed) {
				return fmt.Errorf("ComfyUI API on %s: %w", l.Addr(), err)
			}
			return nil
		})
	})
	cancel()
	_ = server.Close()
	s.open.Wait()
	return errors.Join(err, serving.Wait())
}

// RunQueue runs the queue until ctx ends, for a caller that serves Handler and FarmHandler itself.
// It calls ready once they may be used. The contexts of their requests must end with ctx.
// It returns records.ErrFenced if another server takes the queue over.
func (s *Server) RunQueue(ctx context.Context, ready func()) error {
	defer s.user.Close()
	if err := s.runTerm(ctx, ready); err != nil {
		return err // sockets stay open until the caller ends ctx
	}
	s.open.Wait()
	return nil
}

// NewHTTPServer returns a server with the API's timeouts, whose requests end with ctx.
func NewHTTPServer(ctx context.Context, h http.Handler, log *slog.Logger) *http.Server {
	guard := &panics.Guard{Log: log, Process: "the coordinator"}
	return &http.Server{
		Handler:           guard.WrapHTTP(ctx, h),
		BaseContext:       func(net.Listener) context.Context { return ctx },
		ReadHeaderTimeout: 10 * time.Second,
		ReadTimeout:       10 * time.Minute, // of what bodyOf does not read
		WriteTimeout:      30 * time.Minute, // a clip over a slow network; a client that never reads
		IdleTimeout:       2 * time.Minute,
		MaxHeaderBytes:    64 << 10,
		ErrorLog:          slog.NewLogLogger(log.Handler(), slog.LevelDebug),
	}
}

// trouble is ComfyUI's answer to what it cannot read, and why.
func (s *Server) trouble(w http.ResponseWriter, r *http.Request, err error) {
	s.log.Debug("request refused", "path", r.URL.Path, "err", err)
	plain(w, http.StatusInternalServerError, "500 Internal Server Error\n\nServer got itself in trouble: "+err.Error())
}

func answer(w http.ResponseWriter, status int, body []byte)   { reply.JSON(w, status, body) }
func empty(w http.ResponseWriter, status int)                 { reply.Empty(w, status) }
func plain(w http.ResponseWriter, status int, message string) { reply.Plain(w, status, message) }
