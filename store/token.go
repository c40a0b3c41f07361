// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	distorchv1 "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

const (
	maxTokenTTL = 30 * 24 * time.Hour
	// tokenMemory is how long after its end a token is still known by id, so
	// that the answer is "expired" or "used", not "unknown".
	tokenMemory   = 7 * 24 * time.Hour
	redeemRetries = 5
)

var _ identity.TokenStore = (*Store)(nil)

func newIssuer() string { return rand.Text() }

// MaxTokenUses is how many machines one token may be for: its record lists them.
const MaxTokenUses = 1000

// CreateToken stores a token's hash. How long it lasts is etcd's to say, by a
// lease; an etcd that was stopped meanwhile counts again, so the process that
// issued the token judges by its own clock besides.
func (s *Store) CreateToken(ctx context.Context, id string, secretHash [sha256.Size]byte, ttl time.Duration, uses int) error {
	return s.createToken(ctx, secretHash, ttl, &distorchv1.TokenRecord{Id: id, Uses: uint32(max(0, uses))})
}

// CreateCoordinatorToken stores the hash of a token that makes coordinators.
func (s *Store) CreateCoordinatorToken(ctx context.Context, id string, secretHash [sha256.Size]byte, ttl time.Duration, uses int) error {
	return s.createToken(ctx, secretHash, ttl, &distorchv1.TokenRecord{Id: id, Uses: uint32(max(0, uses)), Coordinator: true})
}

func (s *Store) createToken(ctx context.Context, secretHash [sha256.Size]byte, ttl time.Duration, t *distorchv1.TokenRecord) error {
	if err := s.lost(); err != nil {
		return err
	}
	id, uses := t.Id, t.Uses
	if uses < 1 || uses > MaxTokenUses {
		return fmt.Errorf("token for %d machines: use 1 to %d", uses, MaxTokenUses)
	}
	if ttl < time.Second || ttl > maxTokenTTL {
		return fmt.Errorf("token lifetime %v: use 1s to %v", ttl, maxTokenTTL)
	}
	key, live := tokenKey(id), tokenLiveKey(id)
	if err := errors.Join(key.err, live.err); err != nil {
		return err
	}
	t.SecretHash, t.IssuedUnix, t.Ttl = secretHash[:], s.now().Unix(), durationpb.New(ttl)
	record, err := encode(key.name, t)
	if err != nil {
		return err
	}
	issuer, err := encode(live.name, wrapperspb.String(s.issuer))
	if err != nil {
		return err
	}
	cctx, cancel := s.call(ctx)
	defer cancel()
	usable, err := s.client.Grant(cctx, int64((ttl+time.Second-1)/time.Second))
	if err != nil {
		return fmt.Errorf("create token: %w", explain(err))
	}
	known, err := s.client.Grant(cctx, int64((ttl+tokenMemory)/time.Second))
	if err != nil {
		return fmt.Errorf("create token: %w", explain(err))
	}
	_, err = s.commit(ctx, "create token", ErrExists,
		[]clientv3.Cmp{clientv3.Compare(clientv3.CreateRevision(key.name), "=", 0)},
		clientv3.OpPut(key.name, record, clientv3.WithLease(known.ID)),
		clientv3.OpPut(live.name, issuer, clientv3.WithLease(usable.ID)))
	return err
}

// RedeemToken implements identity.TokenStore.
func (s *Store) RedeemToken(ctx context.Context, r identity.Redemption) error {
	s.redeeming.Lock() // machines that join at once with one token would only undo each other's tries
	defer s.redeeming.Unlock()
	for range redeemRetries {
		err := s.redeem(ctx, r)
		if !errors.Is(err, ErrConflict) {
			return err
		}
	}
	return fmt.Errorf("redeem token %s: %w", r.TokenID, ErrConflict)
}

func (s *Store) redeem(ctx context.Context, r identity.Redemption) error {
	token, err := Get(ctx, s, tokenKey(r.TokenID))
	if errors.Is(err, ErrNotFound) {
		return identity.ErrTokenUnknown
	}
	if err != nil {
		return err
	}
	if subtle.ConstantTimeCompare(token.Value.GetSecretHash(), r.SecretHash[:]) != 1 {
		return identity.ErrTokenUnknown
	}
	switch {
	case r.Coordinator && !token.Value.GetCoordinator():
		return identity.ErrTokenForNode
	case token.Value.GetCoordinator() && !r.Coordinator:
		return identity.ErrTokenForCoordinator
	}
	use := r.Name + " " + r.KeyHash
	again := token.Value.GetUsedBy() == use || slices.Contains(token.Value.GetUsers(), use)
	if token.Value.GetUsed() && !again {
		return identity.ErrTokenUsed
	}
	live, err := Get(ctx, s, tokenLiveKey(r.TokenID))
	if errors.Is(err, ErrNotFound) || err == nil && s.outlived(live.Value.GetValue(), token.Value) {
		return identity.ErrTokenExpired
	}
	if err != nil {
		return err
	}
	spent := []clientv3.Cmp{
		clientv3.Compare(clientv3.ModRevision(token.Key), "=", token.Revision),
		clientv3.Compare(clientv3.ModRevision(live.Key), "=", live.Revision),
	}
	if r.Coordinator { // which has no name among the nodes
		removed, err := Get(ctx, s, RemovedKey(r.NodeID))
		if err != nil && !errors.Is(err, ErrNotFound) {
			return err
		}
		if again && err == nil {
			return identity.ErrTokenUsed
		}
		spent = append(spent, clientv3.Compare(clientv3.ModRevision(RemovedKey(r.NodeID).name), "=", removed.Revision))
		spend(token.Value, use, again)
		record, err := encode(token.Key, token.Value)
		if err != nil {
			return err
		}
		_, err = s.commit(ctx, "redeem token "+r.TokenID, ErrConflict, spent,
			clientv3.OpPut(token.Key, record, clientv3.WithIgnoreLease()), clientv3.OpDelete(RemovedKey(r.NodeID).name))
		return err
	}
	name, err := s.nameFree(ctx, r.Name, r.KeyHash)
	if err != nil {
		return err
	}
	if again && name.revision == 0 { // the node was removed since
		return identity.ErrTokenUsed
	}
	spend(token.Value, use, again)
	record, err := encode(token.Key, token.Value)
	if err != nil {
		return err
	}
	holder, err := encode(name.key.name, wrapperspb.String(r.KeyHash))
	if err != nil {
		return err
	}
	_, err = s.commit(ctx, "redeem token "+r.TokenID, ErrConflict,
		append(spent, clientv3.Compare(clientv3.ModRevision(name.key.name), "=", name.revision)),
		clientv3.OpPut(token.Key, record, clientv3.WithIgnoreLease()),
		clientv3.OpPut(name.key.name, holder),
		clientv3.OpDelete(RemovedKey(r.NodeID).name))
	return err
}

// TokenStatus describes a join token without its secret.
type TokenStatus struct {
	Expires time.Time
	Expired bool
	UsedBy  string // the name of the last machine that joined with it; empty: none has
}

// TokenStatus returns the status of the join token with an id, or ErrNotFound.
func (s *Store) TokenStatus(ctx context.Context, id string) (TokenStatus, error) {
	token, err := Get(ctx, s, tokenKey(id))
	if err != nil {
		return TokenStatus{}, err
	}
	live, err := Get(ctx, s, tokenLiveKey(id))
	if err != nil && !errors.Is(err, ErrNotFound) {
		return TokenStatus{}, err
	}
	name, _, _ := strings.Cut(token.Value.GetUsedBy(), " ")
	return TokenStatus{
		Expires: time.Unix(token.Value.GetIssuedUnix(), 0).Add(token.Value.GetTtl().AsDuration()),
		Expired: err != nil || s.outlived(live.Value.GetValue(), token.Value),
		UsedBy:  name,
	}, nil
}

// ListJoinTokens returns the join tokens that still admit a machine, sorted by id.
func (s *Store) ListJoinTokens(ctx context.Context) ([]*distorchv1.TokenRecord, error) {
	tokens, err := List(ctx, s, newPrefix[*distorchv1.TokenRecord]("", kindTokens))
	if err != nil {
		return nil, err
	}
	live, err := List(ctx, s, newPrefix[*wrapperspb.StringValue]("", kindTokensLive))
	if err != nil {
		return nil, err
	}
	issuers := map[string]string{}
	for _, e := range live.Entries {
		issuers[e.Part(1)] = e.Value.GetValue()
	}
	var usable []*distorchv1.TokenRecord
	for _, e := range tokens.Entries {
		if issuer, isLive := issuers[e.Part(1)]; isLive && !e.Value.GetUsed() && !s.outlived(issuer, e.Value) {
			usable = append(usable, e.Value)
		}
	}
	return usable, nil
}

// RevokeJoinToken makes a join token expire now. Machines that have joined with it stay.
func (s *Store) RevokeJoinToken(ctx context.Context, id string) error {
	return Delete(ctx, s, tokenLiveKey(id), 0)
}

// spend notes a use. A build that knows of one use only takes a token of several
// for used up when it is, or has given it out itself.
func spend(t *distorchv1.TokenRecord, use string, again bool) {
	t.UsedBy = use
	if !again {
		t.Users = append(t.Users, use)
	}
	t.Used = t.Used || len(t.GetUsers()) >= int(max(1, t.GetUses()))
}

// outlived compares one machine's clock with itself only.
func (s *Store) outlived(issuer string, t *distorchv1.TokenRecord) bool {
	return issuer == s.issuer && s.now().Sub(time.Unix(t.GetIssuedUnix(), 0)) > t.GetTtl().AsDuration()
}

type nameSlot struct {
	key      Key[*wrapperspb.StringValue]
	revision int64
}

// nameFree returns a name's key and revision if keyHash has or may have it.
func (s *Store) nameFree(ctx context.Context, name, keyHash string) (nameSlot, error) {
	slot := nameSlot{key: nameKey(name)}
	e, err := Get(ctx, s, slot.key)
	if errors.Is(err, ErrNotFound) {
		return slot, nil
	}
	if err != nil {
		return slot, err
	}
	if holder := e.Value.GetValue(); holder != keyHash {
		return slot, &identity.NameTakenError{Name: name, KeyHash: holder}
	}
	slot.revision = e.Revision
	return slot, nil
}

// ClaimName reserves a name without a token: for the agent on the machine that
// holds the CA. It returns *identity.NameTakenError if another key has it.
func (s *Store) ClaimName(ctx context.Context, name, keyHash string) error {
	for range redeemRetries {
		slot, err := s.nameFree(ctx, name, keyHash)
		if err != nil || slot.revision != 0 {
			return err
		}
		id, err := identity.NodeIDOf(keyHash)
		if err != nil {
			return fmt.Errorf("claim name %s: %w", name, err)
		}
		holder, err := encode(slot.key.name, wrapperspb.String(keyHash))
		if err != nil {
			return err
		}
		_, err = s.commit(ctx, "claim name "+name, ErrConflict, []clientv3.Cmp{clientv3.Compare(clientv3.CreateRevision(slot.key.name), "=", 0)},
			clientv3.OpPut(slot.key.name, holder), clientv3.OpDelete(RemovedKey(id).name))
		if !errors.Is(err, ErrConflict) {
			return err
		}
	}
	return fmt.Errorf("claim name %s: %w", name, ErrConflict)
}

// RemoveNode frees a node's name and deletes its records. From then on no member
// takes its certificate: a machine that comes back needs a token.
func (s *Store) RemoveNode(ctx context.Context, name string) error {
	return s.RemoveNodeOf(ctx, name, "")
}

// RemoveNodeOf does so only if the name belongs to a key; ErrNotFound otherwise.
func (s *Store) RemoveNodeOf(ctx context.Context, name, keyHash string) error {
	key := nameKey(name)
	e, err := Get(ctx, s, key)
	if err == nil && keyHash != "" && e.Value.GetValue() != keyHash {
		err = ErrNotFound
	}
	if err != nil {
		return fmt.Errorf("remove node %s: %w", name, err)
	}
	id, err := identity.NodeIDOf(e.Value.GetValue())
	if err != nil {
		return fmt.Errorf("remove node %s: %w", name, err)
	}
	pod, err := found(Get(ctx, s, PodKey(name)))
	if err != nil {
		return err
	}
	removed, err := s.revokeCertificate(ctx, name, id, e.Revision, pod.Value.GetKeyHash() == e.Value.GetValue())
	if err != nil {
		return err
	}
	if _, err := s.commit(ctx, "remove node "+name, ErrConflict, []clientv3.Cmp{clientv3.Compare(clientv3.ModRevision(key.name), "=", e.Revision)},
		clientv3.OpDelete(key.name), removed); err != nil {
		return err
	}
	return s.forgetNode(ctx, "remove node "+name, id)
}

// forgetNode deletes what there is of a node that has no name any more.
func (s *Store) forgetNode(ctx context.Context, what, id string) error {
	st, err := s.ReadState(ctx)
	if err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	workers, err := List(ctx, s, ComfyWorkers())
	if err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	for _, e := range workers.Entries {
		if e.Value.GetNode() != id {
			continue
		}
		if err := s.RemoveComfyWorker(ctx, e.Value.GetName()); err != nil {
			return fmt.Errorf("%s: %w", what, err)
		}
	}
	var ops []clientv3.Op
	for of, e := range st.Holders {
		if of.Node == id {
			ops = append(ops, clientv3.OpDelete(e.Key))
		}
	}
	for of, e := range st.Observed {
		if of.Node == id {
			ops = append(ops, clientv3.OpDelete(e.Key))
		}
	}
	ops = append(ops, clientv3.OpDelete(NodeKey(id).name), clientv3.OpDelete(LinkKey(id).name), clientv3.OpDelete(LeftKey(id).name), clientv3.OpDelete(CordonKey(id).name))
	return s.deleteAll(ctx, what, ops)
}

func (s *Store) deleteAll(ctx context.Context, what string, ops []clientv3.Op) error {
	for len(ops) > 0 {
		n := min(len(ops), maxTxnOps)
		if _, err := s.commit(ctx, what, ErrConflict, nil, ops[:n]...); err != nil {
			return err
		}
		ops = ops[n:]
	}
	return nil
}
