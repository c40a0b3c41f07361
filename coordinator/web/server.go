// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/deployments"
	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/coordinator/internal/lru"
	"github.com/distorch/distorch/coordinator/internal/sessions"
	"github.com/distorch/distorch/coordinator/internal/streams"
	"github.com/distorch/distorch/coordinator/internal/uploads"
	"github.com/distorch/distorch/internal/base/panics"
	"github.com/distorch/distorch/internal/base/spool"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Protocol is the version of the endpoint's routes and bodies.
const Protocol = 1

// Control is what the endpoint asks a coordinator, with coordinator.OnBehalf.
type Control interface {
	acquirer
	childRegistry
	copyReporter
	copyRequester
	deployments.Cluster
	deviceFreer
	fileCatalogue
	fileChecker
	guestControl
	machineControl
	machineRegistry
	modelCache
	offerLister
	promptForecaster
	recorder
	replicator
	specRecorder
	tokenIssuer

	Version(context.Context, *pb.VersionRequest) (*pb.VersionResponse, error)
	ListNodes(context.Context, *pb.ListNodesRequest) (*pb.ListNodesResponse, error)
	ListModels(context.Context, *pb.ListModelsRequest) (*pb.ListModelsResponse, error)
	Plan(context.Context, *pb.PlanRequest) (*pb.PlanResponse, error)
	Deploy(context.Context, *pb.DeployRequest) (*pb.DeployResponse, error)
	Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error)
	Undeploy(context.Context, *pb.UndeployRequest) (*pb.UndeployResponse, error)
	Lend(context.Context, *pb.LendRequest) (*pb.LendResponse, error)
	// Changed is closed when any record of the cluster has changed.
	Changed() <-chan struct{}
}

// Forwards owns runs and their forwards: endpoint.Server.
type Forwards interface {
	pipelineTimer
	runRegistry
	trackedForwards

	// Await is a deployment that has a plan; it waits for one.
	Await(ctx context.Context, deployment string, begun bool) (endpoint.Deployment, error)
	// Begun says whether a client's run has had an answer.
	Begun(client, deployment, run string) bool
	// Keep takes the tensors that stay the same over the steps.
	Keep([]*pb.Tensor) (digest string)
	Kept(digest string) bool
	Ask(context.Context, *endpoint.Forward) (*endpoint.Answer, error)
	// End ends a client's run, on all deployments; false if there is none.
	End(client, run string) bool
	// MaxRuns is how many are open at one time.
	MaxRuns() int
}

// DefaultMemoryBytes is the default of Limits.MemoryBytes.
const DefaultMemoryBytes = 1 << 30

// Limits of the endpoint. A field that is 0 has its default.
type Limits struct {
	ForwardBytes int64 `json:"forward_bytes"` // of a forward's body: 256 MiB
	BlobBytes    int64 `json:"blob_bytes"`    // of one blob: 4 GiB
	StoreBytes   int64 `json:"store_bytes"`   // of all blobs: 8 GiB
	MemoryBytes  int64 `json:"memory_bytes"`  // of all bodies and answers at one time: 1 GiB; a client's: half of it
	Forwards     int   `json:"forwards"`      // at one time, queued ones too: 256; a client's: half of it
	Connections  int   `json:"connections"`   // at one time: 512; from one address: a quarter, or three quarters behind a proxy
	// Stall is how long a client may send nothing of a body, or take nothing of an
	// answer: 10 s. Besides, a body must come with BytesPerSecond on average: 128 KiB/s.
	Stall          time.Duration `json:"-"`
	BytesPerSecond int64         `json:"-"`
	// Deadline of a forward that names none: 10 min; the longest is 30 min.
	Deadline    time.Duration `json:"-"`
	MaxDeadline time.Duration `json:"-"`
}

func (l Limits) withDefaults() Limits {
	fill := func(v *int64, d int64) {
		if *v == 0 {
			*v = d
		}
	}
	count := func(v *int, d int) {
		if *v == 0 {
			*v = d
		}
	}
	wait := func(v *time.Duration, d time.Duration) {
		if *v == 0 {
			*v = d
		}
	}
	fill(&l.ForwardBytes, 256<<20)
	fill(&l.BlobBytes, 4<<30)
	fill(&l.StoreBytes, 8<<30)
	fill(&l.MemoryBytes, DefaultMemoryBytes)
	fill(&l.BytesPerSecond, 128<<10)
	count(&l.Forwards, 256)
	count(&l.Connections, 512)
	wait(&l.Stall, 10*time.Second)
	wait(&l.Deadline, 10*time.Minute)
	wait(&l.MaxDeadline, 30*time.Minute)
	l.BlobBytes = min(l.BlobBytes, l.StoreBytes)
	l.ForwardBytes = min(l.ForwardBytes, l.MemoryBytes/4) // a body counts twice, and a client has half of it
	return l
}

// Config of a Server. LoRAs and Log may be nil.
type Config struct {
	Control  Control
	Forwards Forwards
	Clients  Clients
	LoRAs    LoRAs
	// Coordinators are where clients reach any of them; may be nil.
	Coordinators func() []string
	BlobDir      string // of the blob store; made if it is not there
	Limits       Limits
	Log          *slog.Logger
	Dashboard    Dashboard
	Farm         Farm // nil: the ComfyUI API is off
	// Results is the store of Forwards, whose memory budget request bodies share. It may be nil.
	Results *spool.Store
	Uploads *uploads.Store // nil: clients send weights as blobs
	Streams Streams

	// LocalNode returns the id of the agent in this process, or "". It may be nil.
	LocalNode func() string
}

// Server is the endpoint.
type Server struct {
	cfg    Config
	limits Limits
	log    *slog.Logger
	blobs  *Blobs
	memory *budget
	graphs *lru.Cache[string, *endpoint.RecordedGraph] // by the digest of their blob
	mux    *http.ServeMux

	mu       sync.Mutex
	shapes   map[string]map[string]tensor.Shape // of conditionings' blobs, by their digests
	kept     map[string]string                  // the endpoint's digests of conditionings, by what came
	traits   map[string]arch.Traits             // of models, by id
	flying   map[flightKey]*flight
	forwards int
	perName  map[string]int // forwards by client

	conns    connections
	failures sessions.Failures // of sign-ins

	hub      *live.Hub
	watchers watchers
	streams  *streams.Registry

	acquiring sync.Mutex // held while a shared deployment is chosen and changed
	turns     changeTurns

	readingLogs sync.Mutex // held while the nodes' logs are read for a client
}

// New checks the configuration and opens the blob store.
func New(cfg Config) (*Server, error) {
	switch {
	case cfg.Control == nil, cfg.Forwards == nil, cfg.Clients == nil, cfg.BlobDir == "":
		return nil, errors.New("web: control, forwards, clients and a folder for blobs are all needed")
	}
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	s := &Server{
		cfg: cfg, limits: cfg.Limits.withDefaults(), log: cfg.Log, mux: http.NewServeMux(),
		shapes: map[string]map[string]tensor.Shape{}, kept: map[string]string{}, traits: map[string]arch.Traits{}, flying: map[flightKey]*flight{}, perName: map[string]int{},
	}
	var err error
	if s.blobs, err = OpenBlobs(cfg.BlobDir, s.limits.StoreBytes); err != nil {
		return nil, err
	}
	s.graphs = lru.New[string, *endpoint.RecordedGraph](maxCachedGraphs, maxCachedGraphBytes)
	s.memory = newBudget(s.limits.MemoryBytes)
	s.memory.shared = cfg.Results
	s.conns = connections{most: s.limits.Connections, perHost: map[string]int{}, isProxied: len(cfg.Dashboard.Page.Origins) > 0}
	s.streams = streams.New(cfg.Streams, cfg.Log)
	s.hub = s.newHub()
	for _, r := range s.routes() {
		s.mux.HandleFunc(r.method+" "+r.pattern, s.handler(r))
	}
	if err := s.addPageRoutes(); err != nil {
		return nil, err
	}
	s.mux.HandleFunc("/", func(w http.ResponseWriter, r *http.Request) {
		s.writeError(w, r, noRoute(r))
	})
	return s, nil
}

// route is one of the endpoint's calls.
type route struct {
	method, pattern string
	scope           coordinator.Scope // that a token needs; empty: any token
	otherScope      coordinator.Scope // admits a token instead of scope; may be empty
	open            bool              // takes no token
	allowsBasic     bool              // the token may be the password of basic authentication
	operator        string            // the command that an operator has instead; every client is refused
	serve           func(w http.ResponseWriter, r *http.Request, c Client) error
}

func (s *Server) routes() []route {
	run, deploy, lend := coordinator.ScopeRun, coordinator.ScopeDeploy, coordinator.ScopeLend
	return append([]route{
		{method: "GET", pattern: "/healthz", open: true, serve: s.healthz},
		{method: "GET", pattern: "/v1", serve: s.about},
		{method: "GET", pattern: "/v1/openapi.yaml", serve: s.openAPI},
		{method: "PUT", pattern: "/v1/client/machine", scope: run, serve: s.setClientMachine},
		{method: "GET", pattern: "/v1/nodes", scope: run, serve: s.nodes},
		{method: "GET", pattern: "/v1/agent-errors", scope: run, serve: s.listAgentErrors},
		{method: "DELETE", pattern: "/v1/nodes/{name}", operator: "distorch nodes remove NAME"},
		{method: "GET", pattern: "/v1/models", scope: run, serve: s.models},
		{method: "GET", pattern: "/v1/models/{model}", scope: run, serve: s.model},
		{method: "POST", pattern: "/v1/models/{model}/check", scope: run, serve: s.checkModel},
		{method: "GET", pattern: "/v1/files", scope: run, serve: s.withFiles(s.listFiles)},
		{method: "GET", pattern: "/v1/files/header", scope: run, serve: s.withFiles(s.fileHeader)},
		{method: "GET", pattern: "/v1/files/tensor", scope: run, serve: s.withFiles(s.fileTensor)},
		{method: "POST", pattern: "/v1/plan", scope: run, serve: s.plan},
		{method: "POST", pattern: "/v1/prompt-forecast", scope: run, serve: s.forecastPrompt},
		{method: "GET", pattern: "/v1/deployments", scope: run, serve: s.deployments},
		{method: "POST", pattern: "/v1/deployments", scope: deploy, serve: s.acquire},
		{method: "GET", pattern: "/v1/deployments/{name}", scope: run, serve: s.deployment},
		{method: "PUT", pattern: "/v1/deployments/{name}", scope: deploy, serve: s.deploy},
		{method: "DELETE", pattern: "/v1/deployments/{name}", scope: deploy, serve: s.undeploy},
		{method: "PUT", pattern: "/v1/blobs/{sha256}", scope: run, serve: s.putBlob},
		{method: "HEAD", pattern: "/v1/blobs/{sha256}", scope: run, serve: s.headBlob},
		{method: "PUT", pattern: "/v1/uploads/{id}", scope: run, serve: s.withUpload(s.reserveUpload)},
		{method: "DELETE", pattern: "/v1/uploads/{id}", scope: run, serve: s.withUpload(s.endUpload)},
		{method: "PUT", pattern: "/v1/uploads/{id}/files/{sha256}", scope: run, serve: s.withUpload(s.putUploadFile)},
		{method: "POST", pattern: "/v1/deployments/{name}/forward", scope: run, serve: s.forward},
		{method: "POST", pattern: "/v1/deployments/{name}/recorded", scope: run, serve: s.recordedForward},
		{method: "GET", pattern: "/v1/deployments/{name}/replicas", scope: run, serve: s.replicas},
		{method: "POST", pattern: "/v1/deployments/{name}/replicas", scope: deploy, serve: s.replicas},
		{method: "POST", pattern: "/v1/forwards/{id}/cancel", scope: run, serve: s.cancel},
		{method: "DELETE", pattern: "/v1/runs/{run}", scope: run, serve: s.endRun},
		{method: "POST", pattern: "/v1/free", scope: run, serve: s.free},
		{method: "POST", pattern: "/v1/lend", scope: lend, serve: s.lend},
		{method: "GET", pattern: "/v1/tokens", operator: "distorch token list"},
		{method: "POST", pattern: "/v1/tokens", operator: "distorch token create --client NAME"},
		{method: "DELETE", pattern: "/v1/tokens/{name}", operator: "distorch token revoke NAME"},
	}, slices.Concat(s.dashboardRoutes(), s.farmRoutes(), s.streamRoutes(), s.guestRoutes())...)
}

func (s *Server) handler(rt route) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		w = &deadlineWriter{ResponseWriter: w, control: http.NewResponseController(w), stall: s.limits.Stall}
		w.Header().Set("Cache-Control", "no-store")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		if rt.allowsBasic {
			acceptBasic(w, r)
		}
		var c Client
		var err error
		if !rt.open {
			c, err = s.authenticate(r, rt.scope)
		}
		if err != nil && rt.otherScope != "" && asError(err).Code == CodeForbidden {
			if other, otherErr := s.authenticate(r, rt.otherScope); otherErr == nil {
				c, err = other, nil
			}
		}
		switch {
		case err != nil:
		case rt.operator != "":
			err = fail(CodeForbidden, "%s %s is only for operators; run `%s` on the coordinator's machine", rt.method, rt.pattern, rt.operator)
		default:
			if c.Name != "" && s.cfg.Coordinators != nil {
				w.Header().Set("Distorch-Coordinators", strings.Join(s.cfg.Coordinators(), ", "))
			}
			if c.Name != "" {
				r = r.WithContext(coordinator.OnBehalf(r.Context(), c.Name))
			}
			err = rt.serve(w, r, c)
		}
		if err != nil && stopping(r.Context()) {
			err = shutdownError(err)
		}
		if err != nil {
			if r.ContentLength != 0 { // what is left of the body is not read
				w.Header().Set("Connection", "close")
			}
			s.writeError(w, r, err)
		}
	}
}

// Timeouts of a connection.
const (
	headerTimeout  = 10 * time.Second
	idleTimeout    = 2 * time.Minute
	maxHeaderBytes = 16 << 10
	closeTimeout   = 5 * time.Second
)

// Run serves the connections of ln, and those of Page.Listener, until ctx ends.
func (s *Server) Run(ctx context.Context, ln net.Listener) error {
	defer s.hub.Close()
	defer s.streams.Close()
	running, stop := context.WithCancel(ctx)
	defer stop()
	g, running := errgroup.WithContext(running)
	g.Go(func() error { defer stop(); return s.serve(running, ln, &s.conns) })
	g.Go(func() error { return s.servePlainHTTP(running) })
	g.Go(func() error { s.sweepSessions(running); return nil })
	err := g.Wait()
	if ctx.Err() != nil && errors.Is(err, net.ErrClosed) { // the node closed ln before the cancellation reached running
		return nil
	}
	return err
}

// serve serves the connections of ln until ctx ends.
func (s *Server) serve(ctx context.Context, ln net.Listener, conns *connections) error {
	guard := &panics.Guard{Log: s.log, Process: "the coordinator"}
	// Requests outlive ctx by nothing: their contexts follow it.
	server := &http.Server{
		Handler: guard.WrapHTTP(ctx, s.mux), ReadHeaderTimeout: headerTimeout, IdleTimeout: idleTimeout, MaxHeaderBytes: maxHeaderBytes,
		BaseContext: func(net.Listener) context.Context { return context.WithValue(ctx, serving{}, ctx) },
		ConnState:   conns.state,
		ErrorLog:    slog.NewLogLogger(s.log.Handler(), slog.LevelDebug),
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	stopped := make(chan struct{})
	wg.Go(func() {
		select {
		case <-ctx.Done():
		case <-stopped:
			return
		}
		grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), closeTimeout)
		defer cancel()
		if server.Shutdown(grace) != nil {
			_ = server.Close() // what is left is cut off
		}
	})
	err := server.Serve(ln)
	close(stopped)
	if ctx.Err() != nil || errors.Is(err, http.ErrServerClosed) {
		return nil
	}
	return fmt.Errorf("serve HTTPS: %w", err)
}

// serving is the key under which a request's context has that of Run: a request
// ends with its client too.
type serving struct{}

func stopping(request context.Context) bool {
	run, ok := request.Value(serving{}).(context.Context)
	return ok && run.Err() != nil
}

// shutdownError is the error of a request that ends because the coordinator does: what
// clients ask again for, as when the coordinator is gone.
func shutdownError(err error) error {
	switch asError(err).Code {
	case CodeCanceled, CodeInternal, CodeDeadline, CodeConflict, CodeTimeout:
		return fail(CodeUnavailable, "the coordinator is being stopped; retry when it is back, or use another coordinator")
	}
	return err
}

// connections bounds them, in all and from one address.
type connections struct {
	mu      sync.Mutex
	most    int
	all     int
	perHost map[string]int
	// isProxied is true if a proxy serves the page. All of its users then share one address.
	isProxied bool
}

// maxPerHost returns how many connections one address may have.
func (c *connections) maxPerHost() int {
	if c.isProxied {
		return max(c.most*3/4, 1)
	}
	return max(c.most/4, 1)
}

func (c *connections) state(conn net.Conn, state http.ConnState) {
	host, _, err := net.SplitHostPort(conn.RemoteAddr().String())
	if err != nil {
		host = conn.RemoteAddr().String()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	switch state {
	case http.StateNew:
		c.all++
		c.perHost[host]++
		if c.all > c.most || c.perHost[host] > c.maxPerHost() {
			abortConnection(conn)
		}
	case http.StateClosed, http.StateHijacked:
		c.all--
		if c.perHost[host]--; c.perHost[host] <= 0 {
			delete(c.perHost, host)
		}
	}
}

// abortConnection closes a connection without a word: TLS's own may wait for a peer that
// does not read.
func abortConnection(conn net.Conn) {
	if t, ok := conn.(*tls.Conn); ok {
		conn = t.NetConn()
	}
	_ = conn.Close()
}

func (s *Server) healthz(w http.ResponseWriter, _ *http.Request, _ Client) error {
	writeJSON(w, http.StatusOK, map[string]string{"status": "ok"})
	return nil
}

func (s *Server) about(w http.ResponseWriter, r *http.Request, c Client) error {
	v, err := s.cfg.Control.Version(r.Context(), &pb.VersionRequest{})
	if err != nil {
		return err
	}
	writeJSON(w, http.StatusOK, map[string]any{
		"version": v.Version, "protocol": Protocol, "node_protocol": v.ProtocolMax, "cluster": v.Cluster,
		"client": map[string]any{"name": c.Name, "scopes": append([]coordinator.Scope{}, c.Scopes...), "expires": c.Expires.UTC().Format(time.RFC3339)},
		"limits": struct {
			Limits
			Runs          int `json:"runs"`
			BundledInputs int `json:"bundled_inputs"`
		}{s.limits, s.cfg.Forwards.MaxRuns(), maxRecordedInputs},
	})
	return nil
}
