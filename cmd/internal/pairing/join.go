// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/transport/identity"
)

// maxNameSuffix is the highest number that is appended to a host name that other nodes have.
const maxNameSuffix = 9

// Joined is the result of Join.
type Joined struct {
	Name    string // of this PC's node
	Inviter string // the other PC's name
}

// CheckUnpaired returns ErrAlreadyMember if a data directory belongs to a cluster.
func CheckUnpaired(dir identity.Dir) error {
	cluster, err := dir.Cluster()
	if errors.Is(err, identity.ErrNotJoined) {
		return nil
	}
	if err != nil {
		return err
	}
	return fmt.Errorf("%w (%s); to pair it again, first click \"Remove from this PC\"; in a terminal, run `distorch leave`", ErrAlreadyMember, cluster.ID)
}

// Join makes one attempt to pair with the PC at an address in a form of ParseAddress. After both confirmations
// it joins that cluster and stores a node's identity in dir. An empty name means the host name, with a number
// appended if it is taken.
//
// Every call gives an interceptor another guess at the digits, so only the user may start a retry.
func Join(ctx context.Context, dir identity.Dir, address, name string, confirm Confirm) (_ Joined, err error) {
	if err := CheckUnpaired(dir); err != nil {
		return Joined{}, err
	}
	addresses, err := listAddresses(address)
	if err != nil {
		return Joined{}, err
	}
	names, err := listNodeNames(name)
	if err != nil {
		return Joined{}, err
	}
	p, address, err := dialAnyInviter(ctx, addresses)
	if err != nil {
		return Joined{}, cmp.Or(context.Cause(ctx), err)
	}
	defer func() { p.close(err) }()
	inviter, token, err := requestToken(ctx, p, names[0], confirm)
	if err != nil {
		return Joined{}, err
	}
	token.Addresses = []string{address} // known to be reachable, and the token pins the CA
	for _, name = range names {
		_, err = identity.Join(ctx, dir, identity.SlotNode, token, name)
		if _, isTaken := errors.AsType[*identity.NameTakenError](err); !isTaken {
			break
		}
	}
	if err != nil {
		return Joined{}, machine.ExplainFullDisk(dir, err)
	}
	p.send(message{Type: typeJoined, Name: name})
	return Joined{Name: name, Inviter: inviter}, nil
}

// listNodeNames returns the node names to try, in order.
func listNodeNames(configured string) ([]string, error) {
	if configured != "" {
		return []string{configured}, identity.ValidName(configured)
	}
	host, err := machine.NodeName()
	names := []string{host}
	for n := 2; n <= maxNameSuffix; n++ {
		names = append(names, fmt.Sprintf("%s-%d", host, n))
	}
	return names, err
}

// dialAnyInviter dials all addresses at once, and returns the first that invites. A connection uses no attempt before
// its commitment. The error is that of a coordinator which does not invite, or else that of the first address.
func dialAnyInviter(ctx context.Context, addresses []string) (*peer, string, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	peers := make([]*peer, len(addresses))
	errs := make([]error, len(addresses))
	var dials sync.WaitGroup
	for i, address := range addresses {
		dials.Go(func() {
			if peers[i], errs[i] = dialInviter(ctx, address); errs[i] == nil {
				cancel()
			}
		})
	}
	dials.Wait()
	first := slices.Index(errs, nil)
	if first < 0 {
		notInviting := slices.IndexFunc(errs, func(err error) bool { return errors.Is(err, ErrNotInviting) })
		return nil, "", errs[max(0, notInviting)]
	}
	for _, other := range peers[first+1:] {
		if other != nil {
			other.close(nil)
		}
	}
	return peers[first], addresses[first], nil
}

func dialInviter(ctx context.Context, address string) (*peer, error) {
	ctx, cancel := context.WithTimeout(ctx, messageTimeout)
	defer cancel()
	conn, err := network.DialTLS(ctx, address, &tls.Config{
		MinVersion:         tls.VersionTLS13,
		NextProtos:         []string{identity.ALPNPair},
		InsecureSkipVerify: true, // the digits authenticate the connection
	})
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "remote error" { // a TLS alert
		return nil, fmt.Errorf("%s: %w", address, ErrNotInviting)
	}
	if err != nil {
		return nil, fmt.Errorf("%w at %s (%w); check the address, that distorch runs there, and that its firewall allows distorch", ErrUnreachable, address, err)
	}
	if conn.ConnectionState().NegotiatedProtocol != identity.ALPNPair {
		_ = conn.Close()
		return nil, fmt.Errorf("%s: %w", address, ErrNotInviting)
	}
	return newPeer(conn), nil
}

// requestToken runs the new PC's side of the protocol, and returns the inviter's name and its token.
func requestToken(ctx context.Context, p *peer, name string, confirm Confirm) (string, identity.Token, error) {
	nonce := newNonce()
	p.send(message{Type: typeCommit, Name: name, Value: commitTo(nonce)})
	inviter, err := p.receive(ctx, typeNonce, messageTimeout)
	if err != nil {
		return "", identity.Token{}, err
	}
	if err := checkClock(p, inviter.Name); err != nil { // The attempt has begun, so the inviter shows the reason too.
		return "", identity.Token{}, err
	}
	p.send(message{Type: typeReveal, Value: nonce})
	attempt, err := newAttempt(p, inviter.Name, nonce, inviter.Value)
	if err == nil {
		err = awaitConfirmation(ctx, p, confirm, attempt, false)
	}
	if err != nil {
		return "", identity.Token{}, err
	}
	p.send(message{Type: typeConfirm})
	m, err := p.receive(ctx, typeToken, confirmTimeout+messageTimeout)
	if err != nil {
		return "", identity.Token{}, err
	}
	token, err := identity.ParseToken(m.Token)
	if err != nil {
		return "", identity.Token{}, ErrProtocol
	}
	return inviter.Name, token, nil
}

// checkClock returns ErrClock with both dates if this PC would refuse the inviter's certificates after the digits.
func checkClock(p *peer, inviter string) error {
	wrong := identity.CheckValidity(time.Now(), p.conn.ConnectionState().PeerCertificates...)
	if wrong == nil {
		return nil
	}
	return fmt.Errorf("this PC's date is %s, but the date of %s was %s when it was set up, so %w",
		wrong.Now.Format(time.DateOnly), shortenName(inviter), wrong.Issued.Format(time.DateOnly), ErrClock)
}
