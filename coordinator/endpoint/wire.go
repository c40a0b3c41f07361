// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"context"
	"errors"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// wire is the connection to the agents. Tests replace it with one that needs no network.
type wire interface {
	// drive opens a session with a stage's agent, which ends with ctx.
	drive(ctx context.Context, st *pb.Stage) (stream, error)
	// reaches returns nil if a stage's agent answers outside its session.
	reaches(ctx context.Context, st *pb.Stage) error
	// stats returns the counters of a deployment's stages on an agent.
	stats(ctx context.Context, st *pb.Stage, deploymentID string) ([]*pb.StageStats, error)
	// write sends the inputs of a forward to a slot of the first stage.
	write(ctx context.Context, st *pb.Stage, slot transport.RemoteKey, inputs [][]byte, imm transport.Immediate) error
	// register makes an output writable for the last stage.
	register(o *output, bytes int, last *pb.Stage, epoch uint64) error
	// address is where the last stage reaches this process.
	address() string
	// serve calls output.arrived for each complete output, until ctx ends.
	serve(ctx context.Context) error
}

// stream is the gRPC stream of a session.
type stream interface {
	Send(*pb.StageCommand) error
	Recv() (*pb.StageEvent, error)
}

// network implements wire with package transport.
type network struct {
	host  *transport.Host
	queue *transport.Queue // of all output regions
	self  func() string
}

func (n *network) address() string { return n.self() }

func (n *network) serve(ctx context.Context) error {
	for {
		select {
		case c, ok := <-n.queue.Completions():
			if !ok && ctx.Err() == nil {
				return errors.New("endpoint: the transport closed first")
			}
			if !ok { // the transport also stops with ctx, and may be first
				return nil
			}
			if o, ok := c.Region.Info().Tag.(*output); ok {
				o.arrived(c.Imm.Sequence)
			}
		case <-ctx.Done():
			return nil
		}
	}
}

func (n *network) drive(ctx context.Context, st *pb.Stage) (stream, error) {
	conn, err := n.host.Dial(st.Address, transport.NodeID(st.Node))
	if err != nil {
		return nil, err
	}
	return pb.NewStageServiceClient(conn).Drive(ctx)
}

func (n *network) reaches(ctx context.Context, st *pb.Stage) error {
	return n.host.Reaches(ctx, st.Address, transport.NodeID(st.Node))
}

func (n *network) stats(ctx context.Context, st *pb.Stage, deploymentID string) ([]*pb.StageStats, error) {
	conn, err := n.host.Dial(st.Address, transport.NodeID(st.Node))
	if err != nil {
		return nil, err
	}
	res, err := pb.NewStageServiceClient(conn).Stats(ctx, &pb.StageStatsRequest{DeploymentId: deploymentID})
	return res.GetStages(), err
}

func (n *network) write(ctx context.Context, st *pb.Stage, slot transport.RemoteKey, inputs [][]byte, imm transport.Immediate) error {
	return n.host.WriteImm(ctx, st.Address, transport.NodeID(st.Node), slot, 0, inputs, imm)
}

func (n *network) register(o *output, bytes int, last *pb.Stage, epoch uint64) error {
	r, err := n.host.RegisterSink(o, uint64(bytes), transport.OnQueue(n.queue), transport.WithTag(o),
		transport.ForPeer(transport.NodeID(last.Node)), transport.AtEpoch(epoch), transport.Whole(),
		transport.WithAccept(func(_ transport.Peer, _ transport.RegionInfo, imm transport.Immediate, total uint64) error {
			return o.accept(imm, total)
		}))
	if err != nil {
		return err
	}
	o.key, o.free = r.Key().Proto(), r.Deregister
	return nil
}
