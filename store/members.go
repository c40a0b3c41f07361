// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/url"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"go.etcd.io/etcd/client/pkg/v3/types"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/etcdserver/api/etcdhttp"
	"go.etcd.io/etcd/server/v3/etcdserver/api/membership"
	"go.etcd.io/etcd/server/v3/etcdserver/api/rafthttp"
	etcderrors "go.etcd.io/etcd/server/v3/etcdserver/errors"

	"github.com/distorch/distorch/internal/backoff"
	"github.com/distorch/distorch/internal/network"
	"github.com/distorch/distorch/transport/identity"
)

const (
	maxLearners     = 8
	peerReadTimeout = 5 * time.Minute // as etcd's own
	peerAnswerTime  = time.Second
	// settleTime is how long etcd may take to notice who is there and who is not, before
	// it lets a member go.
	settleTime  = 8 * time.Second
	settlePause = 200 * time.Millisecond
	// changeTime is how long most of the members may take to agree on one change of who
	// they are: one that was on its way to a leader that died is lost without an answer.
	changeTime = 3 * time.Second
	// sayWaiting is how often a member says that it waits for most of the others.
	sayWaiting = 30 * time.Second
)

// Member is one of the embedded etcd servers that replicate the state. Writes need a quorum: a majority of the
// voting members.
type Member struct {
	ID    uint64
	Name  string   // empty until it has started once
	Peers []string // URLs at which the others reach it
	Votes bool
}

// ErrMemberAway is returned when the members cannot change because one of them does
// not answer.
var ErrMemberAway = errors.New("one of the coordinators does not answer; start it, or remove it for good with `distorch coordinators remove`")

// errJoining is an ErrMemberAway: two that begin at once would each miss the other.
var errJoining = fmt.Errorf("another coordinator is just joining: %w", ErrMemberAway)

// errNoMajority is an ErrUnavailable: a change of the members that most of them did not take.
var errNoMajority = fmt.Errorf("%w: no quorum of coordinators agreed within %v; `distorch coordinators` shows the unreachable ones: start them and try again", ErrUnavailable, changeTime)

// joinTime is how long a member may take from being taken in to its start.
const joinTime = 20 * time.Second

// peerListener serves the port for other etcd members. It is closed while there are none.
type peerListener struct {
	server *http.Server
	done   chan struct{}
}

// Members are all members, as this one knows them.
func (e *Embedded) Members() []Member {
	var out []Member
	for _, m := range e.etcd.Server.Cluster().Members() {
		out = append(out, Member{uint64(m.ID), m.Name, m.PeerURLs, !m.IsLearner})
	}
	return out
}

// Member is this one.
func (e *Embedded) Member() Member {
	id := uint64(e.etcd.Server.MemberID())
	all := e.Members()
	if i := slices.IndexFunc(all, func(m Member) bool { return m.ID == id }); i >= 0 {
		return all[i]
	}
	return Member{ID: id, Name: e.cfg.Name}
}

// hasMemberLog reports whether a directory holds a member's write-ahead log.
func hasMemberLog(dir string) bool {
	logs, err := filepath.Glob(filepath.Join(dir, "member", "wal", "*.wal"))
	return err == nil && len(logs) > 0
}

// peerTLS is how members know each other: by a certificate of etcd's, whose address
// may have changed since.
func peerTLS(client transport.TLSInfo) transport.TLSInfo {
	client.AllowedHostnames, client.ServerName = []string{identity.EtcdHost}, identity.EtcdHost
	return client
}

// listenPeers opens the port for other members; openPeerPort serves it.
func (e *Embedded) listenPeers() error {
	if e.peers != nil {
		return nil
	}
	info := peerTLS(clientTLS(e.cfg))
	ln, err := transport.NewListenerWithOpts(e.cfg.PeerAddress, "https", transport.WithTLSInfo(&info), transport.WithTimeout(rafthttp.ConnReadTimeout, rafthttp.ConnWriteTimeout))
	if err != nil {
		return fmt.Errorf("cannot listen for the other coordinators' etcd on %s: %w; choose another port with --etcd-peer-listen (coordinator.etcd.peer_listen)", e.cfg.PeerAddress, err)
	}
	e.peers = ln
	return nil
}

func (e *Embedded) peerURL() string {
	at := e.peers.Addr().String()
	if e.cfg.PeerAdvertise != nil {
		at = e.cfg.PeerAdvertise(at)
	}
	return "https://" + at
}

// openPeerPort starts accepting other members.
func (e *Embedded) openPeerPort() error {
	if e.peerListener != nil {
		return nil
	}
	if err := e.listenPeers(); err != nil {
		return err
	}
	d := &peerListener{done: make(chan struct{}), server: &http.Server{
		Handler: etcdhttp.NewPeerHandler(e.etcd.GetLogger(), e.etcd.Server), ReadTimeout: peerReadTimeout, ErrorLog: slog.NewLogLogger(slog.DiscardHandler, slog.LevelDebug),
	}}
	e.peerListener = d
	go func() {
		defer close(d.done)
		_ = d.server.Serve(e.peers) //nolint:errcheck // it ends when it is closed
	}()
	return nil
}

// closePeerPort closes the port for other members.
func (e *Embedded) closePeerPort() {
	switch {
	case e.peerListener != nil:
		_ = e.peerListener.server.Close() //nolint:errcheck // nobody is left to tell
		<-e.peerListener.done
	case e.peers != nil:
		_ = e.peers.Close() //nolint:errcheck // nobody has used it
	}
}

// Reach tells the others at which address this member is reached, if that is another
// than they know.
func (e *Embedded) Reach(ctx context.Context) error {
	e.changing.Lock()
	defer e.changing.Unlock()
	if e.peerListener == nil {
		return nil // there are none
	}
	return e.reach(ctx)
}

func (e *Embedded) reach(ctx context.Context) error {
	self, at := e.Member(), e.peerURL()
	if slices.Equal(self.Peers, []string{at}) {
		return nil
	}
	moved := membership.Member{ID: types.ID(self.ID), RaftAttributes: membership.RaftAttributes{PeerURLs: []string{at}, IsLearner: !self.Votes}}
	return explainMembers("update this member's address", change(ctx, e.etcd.Server.UpdateMember, moved))
}

// Admit takes a member in that is reached at a URL, without a vote at first, and returns
// what it starts with. One of that name or URL which was a member before begins again.
func (e *Embedded) Admit(ctx context.Context, name, at string) ([]Member, error) {
	u, err := types.NewURLs([]string{at})
	if err != nil || u[0].Scheme != "https" {
		return nil, fmt.Errorf("other members cannot reach %q; want https://HOST:PORT", at)
	}
	e.changing.Lock()
	defer e.changing.Unlock()
	if err := e.openPeerPort(); err != nil {
		return nil, err
	}
	if err := e.reach(ctx); err != nil {
		return nil, err
	}
	for _, m := range e.Members() {
		here := slices.Contains(m.Peers, at)
		switch {
		case m.ID == e.Member().ID && (here || m.Name == name):
			return nil, fmt.Errorf("%s is this coordinator itself; give the other one an address of its own with --address", at)
		case here && m.Name == "" && !m.Votes:
			return e.Members(), nil // it has asked before, and did not start
		case m.Name == "" && e.expected(m.ID, time.Now()):
			return nil, errJoining
		case here || m.Name == name || m.Name == "":
			if err := change(ctx, e.etcd.Server.RemoveMember, m.ID); err != nil {
				return nil, explainMembers("remove the member's previous registration", err)
			}
		}
	}
	now := time.Now()
	if err := change(ctx, e.etcd.Server.AddMember, *membership.NewMemberAsLearner("", u, "", &now)); err != nil {
		return nil, explainMembers("add a member", err)
	}
	return e.Members(), nil
}

// expected says whether a member that has not started may still do so.
func (e *Embedded) expected(id uint64, now time.Time) bool {
	if e.joining != id {
		e.joining, e.since = id, now
	}
	return now.Sub(e.since) < joinTime
}

// Remove takes a member out for good. Its data is of no use afterwards.
func (e *Embedded) Remove(ctx context.Context, id uint64) error {
	began := time.Now()
	for {
		err := change(ctx, e.etcd.Server.RemoveMember, id)
		again := errors.Is(err, etcderrors.ErrUnhealthy) || errors.Is(err, ErrUnavailable) && e.Led()
		switch {
		case errors.Is(err, membership.ErrIDNotFound), errors.Is(err, membership.ErrIDRemoved):
			return nil
		case !again, time.Since(began) > settleTime:
			return explainMembers("remove a member", err)
		}
		if !backoff.Sleep(ctx, settlePause) {
			return explainMembers("remove a member", err)
		}
	}
}

// change has the members agree on a change of who they are, or says in time that they do
// not: etcd itself waits for an answer as long as its caller does.
func change[T any](ctx context.Context, agree func(context.Context, T) ([]*membership.Member, error), to T) error {
	once, cancel := context.WithTimeout(ctx, changeTime)
	defer cancel()
	_, err := agree(once, to)
	if err != nil && once.Err() != nil && ctx.Err() == nil {
		return errNoMajority // etcd has a name of its own for each way to get there
	}
	return err
}

func explainMembers(what string, err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, etcderrors.ErrUnhealthy), errors.Is(err, etcderrors.ErrNotEnoughStartedMembers):
		return fmt.Errorf("%s: %w", what, ErrMemberAway)
	case errors.Is(err, etcderrors.ErrTimeout), errors.Is(err, etcderrors.ErrNoLeader), errors.Is(err, context.DeadlineExceeded):
		return fmt.Errorf("%s: %w", what, ErrUnavailable)
	}
	return fmt.Errorf("%s: %w", what, err)
}

// Vote gives this member a vote where that makes the state safer, and says whether it
// has one. Two that vote are worse than one, as either's loss stops both: votes are
// given in pairs. A member without one has everything all the same.
func (e *Embedded) Vote(ctx context.Context) (bool, error) {
	self, all := e.Member(), e.Members()
	if self.Votes {
		return true, nil
	}
	if !mayVote(all, self.ID, func(m Member) bool { return e.isReachable(ctx, m) }) {
		return false, nil
	}
	err := change(ctx, e.etcd.Server.PromoteMember, self.ID)
	if errors.Is(err, etcderrors.ErrLearnerNotReady) {
		return false, nil // it still reads what there is
	}
	return err == nil, explainMembers("promote this member to a voter", err)
}

// mayVote decides from all members whether one that has no vote should have one.
func mayVote(all []Member, self uint64, answers func(Member) bool) bool {
	votes, other := 0, false
	for _, m := range all {
		switch {
		case m.Votes:
			votes++
		case m.ID != self && m.Name != "" && !other:
			other = answers(m)
		}
	}
	return votes%2 == 0 || other
}

// isReachable reports whether a member's peer port accepts connections.
func (e *Embedded) isReachable(ctx context.Context, m Member) bool {
	info := peerTLS(clientTLS(e.cfg))
	cfg, err := info.ClientConfig()
	if err != nil {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, peerAnswerTime)
	defer cancel()
	for _, at := range m.Peers {
		conn, err := network.DialTLS(ctx, strings.TrimPrefix(at, "https://"), cfg)
		if err == nil {
			return conn.Close() == nil
		}
	}
	return false
}

// join has a new member begin with what the others have.
func (e *Embedded) join(ctx context.Context, c *embed.Config) error {
	if err := e.listenPeers(); err != nil {
		return err
	}
	at := e.peerURL()
	all, err := e.cfg.Join(ctx, e.cfg.Name, at)
	if err != nil {
		return err
	}
	u, err := url.Parse(at)
	if err != nil {
		return err
	}
	var initial []string
	for _, m := range all {
		name := fmt.Sprintf("%x", m.ID)
		if slices.Contains(m.Peers, at) {
			name = e.cfg.Name
		}
		for _, p := range m.Peers {
			initial = append(initial, name+"="+p)
		}
	}
	c.AdvertisePeerUrls = []url.URL{*u}
	c.InitialCluster, c.ClusterState = strings.Join(initial, ","), embed.ClusterStateFlagExisting
	return nil
}

// waitReady waits until this member can serve requests. With several members it waits for a quorum, without a
// timeout, and logs that it is waiting.
func (e *Embedded) waitReady(ctx context.Context) error {
	several := len(e.Members()) > 1 || e.cfg.Join != nil
	timeout := time.NewTimer(startTimeout)
	defer timeout.Stop()
	say := time.NewTicker(sayWaiting)
	defer say.Stop()
	first := time.NewTimer(sayWaiting / 6)
	defer first.Stop()
	for {
		select {
		case <-e.etcd.Server.ReadyNotify():
			return nil
		case err := <-e.etcd.Err():
			return e.stopCause(err)
		case err := <-e.fatal:
			return err
		case <-e.etcd.Server.StopNotify():
			return e.Ended()
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-timeout.C:
			if !several {
				return fmt.Errorf("it takes longer than %v", startTimeout)
			}
			continue
		case <-first.C:
		case <-say.C:
		}
		if several {
			e.cfg.Logger.Warn("waiting for a quorum of coordinators", "away", e.unreachableMembers(ctx))
		}
	}
}

// unreachableMembers returns the addresses of the members that do not answer.
func (e *Embedded) unreachableMembers(ctx context.Context) []string {
	var out []string
	for _, m := range e.Away(ctx) {
		for _, p := range m.Peers {
			out = append(out, strings.TrimPrefix(p, "https://"))
		}
	}
	return out
}

// Away are the other members that do not answer.
func (e *Embedded) Away(ctx context.Context) []Member {
	self := e.Member().ID
	return slices.DeleteFunc(e.Members(), func(m Member) bool { return m.ID == self || e.isReachable(ctx, m) })
}

// Led says whether the members have a leader: without one nothing can be written.
func (e *Embedded) Led() bool { return e.etcd.Server.Leader() != 0 }

// LostError reports that the coordinators have lost their quorum, so that nothing can be written. It matches
// ErrUnavailable.
type LostError struct{ Away []string }

func (e *LostError) Error() string {
	who := ""
	if len(e.Away) > 0 {
		who = " (" + strings.Join(e.Away, ", ") + ")"
	}
	return "no quorum: most coordinators are unreachable" + who + ": deployments keep running, but nothing can be changed until one of them is back"
}

// Is makes it an ErrUnavailable.
func (e *LostError) Is(target error) bool { return target == ErrUnavailable }

// ErrRemoved is why a member ended that the others have removed.
var ErrRemoved = errors.New("this coordinator was removed from its cluster; to add it back, run `distorch coordinator --join` with a token from `distorch token create --for-coordinator`")

// Done is closed when the server has ended, by Close or by itself.
func (e *Embedded) Done() <-chan struct{} { return e.etcd.Server.StopNotify() }

// stopCause returns why etcd stopped serving: an error of its listeners, unless it was stopped.
func (e *Embedded) stopCause(err error) error {
	select {
	case <-e.etcd.Server.StoppingNotify():
		return e.Ended()
	default:
		return err
	}
}

// Ended says why it ended by itself: one of several does when the others do not know it
// any more, unless it says something else.
func (e *Embedded) Ended() error {
	select {
	case err := <-e.fatal:
		e.onFatal(err.Error())
		return fmt.Errorf("etcd has ended: %w", diskError(err))
	default:
	}
	if len(e.Members()) > 1 || e.etcd.Server.IsIDRemoved(uint64(e.etcd.Server.MemberID())) {
		return ErrRemoved
	}
	return errors.New("etcd stopped unexpectedly; its log has the reason")
}
