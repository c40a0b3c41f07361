// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"runtime"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

// Config configures a Host.
type Config struct {
	// PeerFrom names the authenticated peer of a server's RPC. Required.
	PeerFrom func(ctx context.Context) (nodeID, role string, err error)
	// Credentials returns the credentials for dialling a node. They must refuse any other identity. Required.
	Credentials func(node NodeID) (credentials.TransportCredentials, error)
	// Secure performs the TLS handshake of a rail over raw. It returns ErrNoRails if the node does not support rails.
	// If it is nil, all transfers use gRPC streams.
	Secure func(ctx context.Context, raw net.Conn, node NodeID) (*tls.Conn, error)
	// Rails is the number of parallel bulk connections to a node. 0 means one per core, and at most four.
	Rails int
	// Clear sends payloads unencrypted to and from nodes that also allow it. Use it only on networks without
	// eavesdroppers. Headers, including remote keys, stay encrypted. Payloads rely on TCP's checksums.
	Clear bool
	// Apart disables shared memory between processes on this host.
	Apart bool
	// Memory has the buffers that peers on this host may read directly. If it is nil, each payload needs one more
	// copy.
	Memory *Memory
	// NoRDMA disables RDMA. Otherwise Clear enables it if both builds support it.
	NoRDMA bool
	// DialContext opens a connection; nil dials TCP with SocketControl.
	DialContext func(ctx context.Context, addr string) (net.Conn, error)
	// Route returns the address to dial for a node that advertises addr. Nil dials addr.
	Route func(node NodeID, addr string) string
	// Accept is the policy of regions registered without WithAccept. Nil accepts every transfer with a valid key,
	// peer, epoch and range.
	Accept AcceptFunc
	// RedialFor is how long a broken connection is dialled again before its
	// transfers fail with ErrPeerUnreachable; 0 is 1 s.
	RedialFor time.Duration
	// SilentFor is how long a peer may send nothing during a READ before its connection counts as broken. 0 means 1
	// s.
	SilentFor time.Duration
	Logger    *slog.Logger // nil logs nothing

	openFabric func() (fabric, error) // nil: UCX, if this build has it
	// releaseTimeout replaces sourceGrace after a failed transfer, in tests that count connections.
	releaseTimeout time.Duration
	// afterFunc replaces time.AfterFunc for the renewal of rails, in tests.
	afterFunc func(time.Duration, func()) *time.Timer
}

const (
	defaultRedial = time.Second
	defaultSilent = time.Second
)

// Host is a process's end of the transport: its regions, its connections and
// its completion queues. Safe for concurrent use.
type Host struct {
	cfg    Config
	log    *slog.Logger
	queue  *Queue
	ctx    context.Context // ends when the Host closes; parent of the links' streams
	cancel context.CancelCauseFunc
	wg     sync.WaitGroup
	chunks chunkPool

	mu           sync.Mutex
	closed       bool
	regions      map[uint64]*Region
	lastRegion   uint64
	inbound      map[linkKey]*inboundLink
	linkClock    uint64
	links        map[target]*link
	readers      map[target]*link
	slowReaders  map[target]*link // for WithSlowLink
	conns        map[target]*grpc.ClientConn
	queues       []*Queue
	traffic      map[NodeID]*traffic
	readSessions map[linkKey]*readSession // only sessions on rails
	railsOf      map[NodeID]int           // number of incoming rails
	shmDomain    [16]byte                 // the same for processes that can share memory
	shmServer    *shmServer               // nil before the first rail
	shmBackoffs  peerBackoffs             // by peer on this host; the empty id stands for this process

	rdma *rdmaPort // nil without RDMA
}

// target is one peer at one address.
type target struct {
	addr string
	node NodeID
}

// New returns a Host. The caller must call Close or Run.
func New(cfg Config) (*Host, error) {
	if cfg.PeerFrom == nil || cfg.Credentials == nil {
		return nil, errors.New("transport: Config needs PeerFrom and Credentials")
	}
	if cfg.Rails <= 0 {
		cfg.Rails = min(runtime.GOMAXPROCS(0), 4)
	}
	if cfg.RedialFor <= 0 {
		cfg.RedialFor = defaultRedial
	}
	if cfg.SilentFor <= 0 {
		cfg.SilentFor = defaultSilent
	}
	log := cfg.Logger
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	ctx, cancel := context.WithCancelCause(context.Background())
	h := &Host{
		cfg:          cfg,
		log:          log,
		ctx:          ctx,
		cancel:       cancel,
		regions:      map[uint64]*Region{},
		inbound:      map[linkKey]*inboundLink{},
		links:        map[target]*link{},
		readers:      map[target]*link{},
		slowReaders:  map[target]*link{},
		conns:        map[target]*grpc.ClientConn{},
		traffic:      map[NodeID]*traffic{},
		readSessions: map[linkKey]*readSession{},
		railsOf:      map[NodeID]int{},
		shmDomain:    localShmDomain(),
	}
	if cfg.openFabric == nil {
		cfg.openFabric = openFabric
	}
	h.rdma = newRDMAPort(&cfg, log)
	h.queue = h.NewQueue()
	return h, nil
}

// Run waits until ctx ends, then closes the Host.
func (h *Host) Run(ctx context.Context) error {
	select {
	case <-ctx.Done():
	case <-h.ctx.Done():
	}
	return h.Close()
}

// Close fails the transfers in flight with ErrClosed, closes connections and queues, and waits for the Host's
// goroutines. RPC handlers belong to the gRPC server, which the caller must stop too.
func (h *Host) Close() error {
	h.mu.Lock()
	if h.closed {
		h.mu.Unlock()
		h.wg.Wait()
		return nil
	}
	h.closed = true
	conns, queues := h.conns, h.queues
	h.conns, h.queues = nil, nil
	h.mu.Unlock()

	h.cancel(ErrClosed)
	for _, q := range queues {
		close(q.stop)
	}
	var errs []error
	for t, c := range conns {
		if err := c.Close(); err != nil {
			errs = append(errs, fmt.Errorf("close connection to %s: %w", t.addr, err))
		}
	}
	h.wg.Wait()
	return errors.Join(append(errs, h.rdma.close())...)
}

// NewQueue returns a separate completion queue for OnQueue. It is closed with the Host.
func (h *Host) NewQueue() *Queue {
	q := newQueue()
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.closed {
		close(q.out)
		return q
	}
	h.queues = append(h.queues, q)
	h.wg.Go(q.run)
	return q
}

// Completions delivers the completions of regions registered without OnQueue.
func (h *Host) Completions() <-chan Completion { return h.queue.out }

// WriteImm writes the concatenation of src to dst at offset off, and posts imm to the target's completion queue. It
// returns nil when the receiver has acknowledged the last byte. The error is a RefusedError, an ErrPeerUnreachable or
// the context's error. After the context's error, the target may or may not have completed the transfer. src must not
// change before WriteImm returns. A cancelled call returns when gRPC has released src. That is at once, or within
// 2*sourceGrace if the peer has stopped reading, in which case its connection is closed.
func (h *Host) WriteImm(ctx context.Context, addr string, peer NodeID, dst RemoteKey, off uint64, src [][]byte, imm Immediate) error {
	t := newTransfer(dst, off, imm)
	t.src = src
	for _, s := range src {
		t.total += uint64(len(s))
	}
	if t.total > MaxTransferBytes || off > dst.Bytes || t.total > dst.Bytes-off {
		return fmt.Errorf("write %d bytes at %d to region %d of node %s, which has %d: %w", t.total, off, dst.Region, peer, dst.Bytes, ErrOutOfRange)
	}
	if err := h.runTransfer(ctx, target{addr, peer}, t); err != nil {
		return fmt.Errorf("write %d bytes to node %s: %w", t.total, peer, err)
	}
	return nil
}
