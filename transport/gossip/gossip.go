// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gossip

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"
)

const (
	// fanout is the number of random members that receive pending broadcasts in each gossip round.
	fanout = 3
	// maxMeshSize is the number of members up to which gossip rounds run. A packet to a member without an open
	// stream costs a TLS handshake, so the rounds of one join open streams in proportion to the members. In a larger
	// cluster, broadcasts travel only on probes and their replies, as in plain SWIM, and take seconds to reach all.
	maxMeshSize = 16
)

// Config configures a Gossip.
type Config struct {
	// Meta is the metadata that this process announces. Meta.ID is its member name.
	Meta Meta
	// Advertise is the address at which peers reach the listener.
	Advertise netip.AddrPort
	// Listener accepts authenticated connections of members of the cluster.
	// Run closes it.
	Listener net.Listener
	// Dial opens an authenticated connection. It must refuse a peer whose id is not node. An empty node means
	// any member.
	Dial func(ctx context.Context, addr, node string) (net.Conn, error)
	// Seeds returns the members that the store knows. Run calls it at the start, and again when the
	// result may have changed. It joins a few of the seeds that are not alive in its own view.
	Seeds func(ctx context.Context) ([]Seed, error)
	// SecretKey encrypts gossip in addition to the streams' TLS. It has 16, 24 or 32 bytes, or is nil.
	SecretKey []byte
	// RejoinEvery is the interval between checks for missing seeds. 0 means 15 s.
	RejoinEvery time.Duration
	// LeaveTimeout limits each of the three steps of leaving: the metadata update, the leave broadcast and the
	// flush. 0 means 1 s.
	LeaveTimeout time.Duration
	// Events is called for every change, in order, from a goroutine of Run. It
	// may call Members and SetEpoch. May be nil.
	Events func(Event)
	Logger *slog.Logger // nil logs nothing
}

// Seed is a member to join.
type Seed struct {
	Node string // node id; empty if unknown
	Addr string // host:port
}

// Member is a process that gossip knows.
type Member struct {
	Meta Meta
	Addr netip.AddrPort // its gossip address
}

// EventKind is the kind of a membership change.
type EventKind int

// The kinds of events.
const (
	Joined  EventKind = iota
	Updated           // its metadata changed
	Left              // it announced its departure
	Failed            // it stopped responding
)

func (k EventKind) String() string {
	return [...]string{"joined", "updated", "left", "failed"}[k]
}

// Event is a change of the membership. The process itself is not reported.
type Event struct {
	Kind   EventKind
	Member Member
}

// Gossip is this process's membership in the gossip protocol.
type Gossip struct {
	cfg    Config
	log    *slog.Logger
	events *eventQueue

	mu        sync.Mutex
	meta      Meta
	list      *memberlist.Memberlist // nil before Run
	transport *streams               // nil before Run

	// members is maintained from events, because the result of memberlist's Members is safe to read only under
	// a lock that memberlist does not export. It has its own mutex, because memberlist calls the delegates
	// with that lock held.
	membersMu sync.Mutex
	members   map[string]Member
	gone      map[string]EventKind // by former member: Left or Failed

	// seedAddrs has the seeds' addresses by node id. They take precedence, because memberlist keeps the IP
	// address with which a member joined, and a machine's address may change.
	seedAddrsMu sync.Mutex
	seedAddrs   map[string]string

	hasMoved atomic.Bool // Config.Advertise is out of date
	// areSeedsStale is set when a dial or a member fails, or this machine moves. The store may then have a new address.
	areSeedsStale atomic.Bool

	probes  *probeTracker
	joining sync.WaitGroup // joins of seeds in progress
}

// New validates the configuration and returns a Gossip. It starts nothing until Run is called.
func New(cfg Config) (*Gossip, error) {
	if cfg.Listener == nil || cfg.Dial == nil || !cfg.Advertise.IsValid() {
		return nil, errors.New("gossip: Config needs Listener, Dial and Advertise")
	}
	if _, err := cfg.Meta.encode(); err != nil {
		return nil, fmt.Errorf("gossip: %w", err)
	}
	switch len(cfg.SecretKey) {
	case 0, 16, 24, 32:
	default:
		return nil, fmt.Errorf("gossip: secret key of %d bytes, want 16, 24 or 32", len(cfg.SecretKey))
	}
	if cfg.RejoinEvery <= 0 {
		cfg.RejoinEvery = 15 * time.Second
	}
	if cfg.LeaveTimeout <= 0 {
		cfg.LeaveTimeout = time.Second
	}
	log := cfg.Logger
	if log == nil {
		log = slog.New(slog.DiscardHandler)
	}
	g := &Gossip{cfg: cfg, log: log, meta: cfg.Meta, members: map[string]Member{}, gone: map[string]EventKind{}, events: newEventQueue(), probes: newProbeTracker()}
	g.cfg.Dial = func(ctx context.Context, addr, node string) (net.Conn, error) {
		conn, err := cfg.Dial(ctx, addr, node)
		if err != nil {
			g.areSeedsStale.Store(true)
		}
		return conn, err
	}
	return g, nil
}

// Run takes part in gossip until ctx ends. It then announces its departure and closes all its connections and
// the listener.
func (g *Gossip) Run(ctx context.Context) error {
	transport := newStreams(&g.cfg, g.log, g.addressOf)
	list, err := memberlist.Create(g.config(transport))
	if err != nil {
		return errors.Join(fmt.Errorf("start gossip: %w", err), transport.Shutdown())
	}
	g.mu.Lock()
	g.list, g.transport = list, transport
	g.mu.Unlock()

	var wg sync.WaitGroup
	done := make(chan struct{})
	wg.Go(func() { g.events.run(done, g.cfg.Events) })
	g.keepJoined(ctx, list)

	g.leave(list)
	transport.flush(g.cfg.LeaveTimeout)
	err = list.Shutdown()
	g.probes.stop()
	g.joining.Wait()
	close(done)
	wg.Wait()
	if err != nil {
		return fmt.Errorf("stop gossip: %w", err)
	}
	return nil
}

// leave announces the departure: first in the metadata, so that peers can tell it from a
// failure, then through memberlist. A timeout is normal when the peers stop at the same time.
func (g *Gossip) leave(list *memberlist.Memberlist) {
	if list.NumMembers() < 2 {
		return
	}
	g.mu.Lock()
	g.meta.Leaving = true
	g.mu.Unlock()
	err := errors.Join(list.UpdateNode(g.cfg.LeaveTimeout), list.Leave(g.cfg.LeaveTimeout))
	if err != nil {
		g.log.Debug("leave broadcast timed out", "error", err)
	}
}

func (g *Gossip) config(t memberlist.Transport) *memberlist.Config {
	c := memberlist.DefaultLANConfig()
	c.Name = g.cfg.Meta.ID
	c.Transport = t
	c.RequireNodeNames = false // a seed may be known by address only
	c.SecretKey = g.cfg.SecretKey
	c.Delegate = metaDelegate{g}
	c.Events = &eventDelegate{g: g, config: c}
	c.GossipNodes = fanout
	c.Alive = aliveDelegate{g}
	c.LogOutput = logWriter{g.log}
	c.DeadNodeReclaimTime = 5 * time.Second // a node may come back at another address
	c.EnableCompression = false
	c.TCPTimeout = 5 * time.Second
	c.UDPBufferSize = maxPacket / 4 // packets are not UDP datagrams, so one can hold the leave messages of a whole cluster
	return c
}

// Moved closes all packet streams, so that they are opened again. Call it when this machine's address has changed.
func (g *Gossip) Moved() {
	g.hasMoved.Store(true)
	g.areSeedsStale.Store(true)
	g.mu.Lock()
	s := g.transport
	g.mu.Unlock()
	if s != nil {
		s.closeConnections()
	}
}

// Members returns the live members, including this one, sorted by id.
func (g *Gossip) Members() []Member {
	g.membersMu.Lock()
	out := slices.Collect(maps.Values(g.members))
	g.membersMu.Unlock()
	slices.SortFunc(out, func(a, b Member) int { return strings.Compare(a.Meta.ID, b.Meta.ID) })
	return out
}

// State returns a member's state in the view of this process: alive, failed, left or unknown.
func (g *Gossip) State(id string) string {
	g.membersMu.Lock()
	defer g.membersMu.Unlock()
	if _, ok := g.members[id]; ok {
		return "alive"
	}
	if k, ok := g.gone[id]; ok {
		return k.String()
	}
	return "unknown"
}

// SetEpoch announces the newest epoch that this node has seen. It waits for at most a second until the change
// has been broadcast.
func (g *Gossip) SetEpoch(epoch uint64) error {
	g.mu.Lock()
	g.meta.Epoch = epoch
	list := g.list
	g.mu.Unlock()
	if list == nil {
		return nil
	}
	if err := list.UpdateNode(time.Second); err != nil {
		return fmt.Errorf("gossip epoch %d: %w", epoch, err)
	}
	return nil
}

func memberOf(n *memberlist.Node) (Member, error) {
	m, err := parseMeta(n.Meta)
	if err != nil {
		return Member{}, fmt.Errorf("member %s: %w", n.Name, err)
	}
	if m.ID != n.Name {
		return Member{}, fmt.Errorf("member %s has the id %s in its metadata", n.Name, m.ID)
	}
	ip, ok := netip.AddrFromSlice(n.Addr)
	if !ok {
		return Member{}, fmt.Errorf("member %s has no address", n.Name)
	}
	return Member{Meta: m, Addr: netip.AddrPortFrom(ip.Unmap(), n.Port)}, nil
}

// metaDelegate gives memberlist this process's metadata, and receives probe messages.
type metaDelegate struct{ g *Gossip }

func (d metaDelegate) NodeMeta(limit int) []byte {
	d.g.mu.Lock()
	defer d.g.mu.Unlock()
	b, err := d.g.meta.encode()
	if err != nil || len(b) > limit {
		return nil // New has checked it
	}
	return b
}

func (metaDelegate) GetBroadcasts(int, int) [][]byte { return nil }
func (metaDelegate) LocalState(bool) []byte          { return nil }
func (metaDelegate) MergeRemoteState([]byte, bool)   {}

// aliveDelegate refuses members whose metadata is invalid or names another node.
type aliveDelegate struct{ g *Gossip }

func (d aliveDelegate) NotifyAlive(n *memberlist.Node) error {
	_, err := memberOf(n)
	return err
}

// eventDelegate is called with memberlist's lock held.
type eventDelegate struct {
	g         *Gossip
	config    *memberlist.Config
	isLeaving bool // this member has announced its departure
}

func (d *eventDelegate) NotifyJoin(n *memberlist.Node)   { d.notify(Joined, n) }
func (d *eventDelegate) NotifyUpdate(n *memberlist.Node) { d.notify(Updated, n) }

// NotifyLeave tells a departure from a failure by Meta.Leaving, because memberlist never sets the node's State field.
func (d *eventDelegate) NotifyLeave(n *memberlist.Node) {
	if m, err := parseMeta(n.Meta); err == nil && m.Leaving {
		d.notify(Left, n)
		return
	}
	d.notify(Failed, n)
}

func (d *eventDelegate) notify(k EventKind, n *memberlist.Node) {
	m, err := memberOf(n)
	if err != nil {
		return // aliveDelegate has refused it
	}
	d.g.membersMu.Lock()
	if k == Left || k == Failed {
		delete(d.g.members, n.Name)
		d.g.gone[n.Name] = k
	} else {
		d.g.members[n.Name] = m
		delete(d.g.gone, n.Name)
	}
	size := len(d.g.members)
	d.g.membersMu.Unlock()
	if k == Failed || k == Left { // It may return at another address.
		d.g.areSeedsStale.Store(true)
	}
	d.isLeaving = d.isLeaving || n.Name == d.g.cfg.Meta.ID && m.Meta.Leaving
	d.adjustFanout(size, d.isLeaving || m.Meta.Leaving)
	if n.Name == d.g.cfg.Meta.ID || k == Updated && m.Meta.Leaving { // a Left event follows that update
		return
	}
	d.g.events.push(Event{Kind: k, Member: m})
}

// adjustFanout turns the gossip rounds off above maxMeshSize members. A departure needs them, because its
// metadata must reach the members before its leave message does. memberlist reads GossipNodes under the lock that
// it holds during events.
func (d *eventDelegate) adjustFanout(members int, isDeparture bool) {
	nodes := fanout
	if members > maxMeshSize && !isDeparture {
		nodes = 0
	}
	if d.config.GossipNodes != nodes { // memberlist.Create reads it once without the lock
		d.config.GossipNodes = nodes
	}
}

// eventQueue is an unbounded queue, so that a slow Events callback does not block memberlist.
type eventQueue struct {
	wake    chan struct{}
	mu      sync.Mutex
	pending []Event
}

func newEventQueue() *eventQueue { return &eventQueue{wake: make(chan struct{}, 1)} }

func (q *eventQueue) push(e Event) {
	q.mu.Lock()
	q.pending = append(q.pending, e)
	q.mu.Unlock()
	select {
	case q.wake <- struct{}{}:
	default:
	}
}

func (q *eventQueue) run(done <-chan struct{}, call func(Event)) {
	for {
		q.mu.Lock()
		events := q.pending
		q.pending = nil
		q.mu.Unlock()
		for _, e := range events {
			if call != nil {
				call(e)
			}
		}
		if len(events) > 0 {
			continue
		}
		select {
		case <-q.wake:
		case <-done:
			return
		}
	}
}

// logWriter converts memberlist's log lines to slog records.
type logWriter struct{ log *slog.Logger }

func (w logWriter) Write(p []byte) (int, error) {
	level := slog.LevelDebug
	switch {
	case bytes.Contains(p, []byte("Refuting a dead message")), bytes.Contains(p, []byte("Refuting an alive message")):
		// Other members remember this member's previous process. Every restart causes this message.
	case bytes.Contains(p, []byte(net.ErrClosed.Error())), bytes.Contains(p, []byte("Failed to send")), bytes.Contains(p, []byte("Push/Pull with")):
		// This member or its peer is stopping. A peer that has failed is reported as an Event.
	case bytes.Contains(p, []byte("[ERR]")):
		level = slog.LevelError
	case bytes.Contains(p, []byte("UDP probes failed")):
		// UDP is not used here. The message only means that one reply was late.
	case bytes.Contains(p, []byte("[WARN]")):
		level = slog.LevelWarn
	case bytes.Contains(p, []byte("[INFO]")):
		level = slog.LevelInfo
	}
	line := string(bytes.TrimSpace(p))
	if _, rest, ok := strings.Cut(line, "memberlist: "); ok {
		line = rest
	}
	w.log.Log(context.Background(), level, "memberlist", "message", line)
	return len(p), nil
}
