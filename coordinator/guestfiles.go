// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/copier"
	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// provideTimeout is how long ProvideFiles waits for the agents. A scan that takes longer continues without the call.
const provideTimeout = 4 * time.Second

// Provision is the state of a client's files on a node.
type Provision struct {
	IsReady bool           `json:"ready"` // the node has all of them
	Files   []ProvidedFile `json:"files"` // in the order of the request
}

// ProvidedFile describes a file on the client's PC. It is empty until the file is hashed.
type ProvidedFile struct {
	Digest            string `json:"digest,omitempty"`
	Bytes             uint64 `json:"bytes,omitempty"`
	ModifiedUnixNanos int64  `json:"modified_ns,omitempty"`
}

// refuseFile returns the error for a file that cannot be supplied. reason is stable.
func refuseFile(f *pb.LocalFile, reason, format string, args ...any) error {
	return &GuestError{
		Code:    "file_unavailable",
		Message: fmt.Sprintf("cannot supply %s: %s", naming.Printable(f.GetPath()), fmt.Sprintf(format, args...)),
		Details: map[string]any{"path": f.GetPath(), "reason": reason},
	}
}

// ProvideFiles has files on the PC of the client of OnBehalf hashed, and copied to a node that lacks them. It does not
// wait for either, so the client repeats it. Errors are *GuestError or gRPC's.
func (c *Coordinator) ProvideFiles(ctx context.Context, node string, files []*pb.LocalFile) (Provision, error) {
	st, id, err := c.readWithNode(ctx, node)
	if err != nil {
		return Provision{}, err
	}
	if len(files) > copier.MaxRequestFiles {
		return Provision{}, toStatus(invalid("the request has %d files; the limit is %d", len(files), copier.MaxRequestFiles))
	}
	n := st.Nodes[id].Value
	if err := checkGuestService(n); err != nil {
		return Provision{}, err
	}
	out := Provision{Files: make([]ProvidedFile, len(files))}
	calls, cancel := context.WithTimeout(ctx, provideTimeout)
	defer cancel()
	identified, err := c.identifyFiles(calls, st, files)
	var states []pb.CheckFilesResponse_State
	if err == nil {
		states, err = c.checkFiles(calls, n, identified)
	}
	if status.Code(err) == codes.DeadlineExceeded {
		return out, nil
	}
	if err != nil {
		return Provision{}, err
	}
	if st, err = c.reader.read(ctx); err != nil { // The agents may have announced files.
		return Provision{}, err
	}
	out.IsReady = true
	var models []string
	for i, f := range identified {
		if f.GetDigest() != "" {
			out.Files[i] = ProvidedFile{f.GetDigest(), f.GetBytes(), f.GetModifiedUnixNanos()}
		}
		if st.Models[f.GetModel()].Value != nil && !slices.Contains(models, f.GetModel()) {
			models = append(models, f.GetModel())
		}
		out.IsReady = out.IsReady && states[i] == pb.CheckFilesResponse_PRESENT
		if err := checkCopy(st, n, files[i], f.GetModel(), states[i]); err != nil {
			return Provision{}, err
		}
	}
	if !out.IsReady {
		_, err = copier.Request(ctx, c.cfg.Store, st, id, models)
	}
	return out, toStatus(err)
}

// identifyFiles asks the agents on the client's PC for its files. It fails if one of the files cannot be used.
func (c *Coordinator) identifyFiles(
	ctx context.Context, st *store.State, files []*pb.LocalFile,
) ([]*pb.IdentifiedFile, error) {
	out := make([]*pb.IdentifiedFile, len(files))
	for _, name := range st.ClientMachines[clientOf(ctx)].Value.GetNodes() {
		n, err := findNode(st, name)
		if err != nil {
			continue // Its agent is not running.
		}
		if err := checkGuestService(n); err != nil {
			return nil, err
		}
		req := &pb.IdentifyFilesRequest{Files: files}
		res, err := callIfSet(ctx, c.cfg.IdentifyFiles, n.GetAddress(), n.GetId(), req)
		if err := checkAnswer(n, err, len(res.GetFiles()), len(files)); err != nil {
			return nil, err
		}
		for i, f := range res.GetFiles() {
			if out[i] == nil || out[i].GetIsUnlisted() {
				out[i] = f
			}
		}
	}
	for i, f := range out {
		switch {
		case f == nil:
			return nil, refuseFile(files[i], "no_local_node", "no agent is known to run on this client's PC; start one there")
		case f.GetIsUnlisted():
			return nil, refuseFile(files[i], "not_listed", "it is not a safetensors or GGUF file in the model folders of "+
				"this PC's agent; convert it, or add its folder to models.dirs")
		case f.GetProblem() != "":
			return nil, refuseFile(files[i], "unreadable", "%s", f.GetProblem())
		}
	}
	return out, nil
}

func (c *Coordinator) checkFiles(
	ctx context.Context, n *pb.NodeRecord, files []*pb.IdentifiedFile,
) ([]pb.CheckFilesResponse_State, error) {
	res, err := callIfSet(ctx, c.cfg.CheckFiles, n.GetAddress(), n.GetId(), &pb.CheckFilesRequest{Files: files})
	return res.GetStates(), checkAnswer(n, err, len(res.GetStates()), len(files))
}

// checkAnswer returns the error of an agent's answer about files. A timeout keeps its code.
func checkAnswer(n *pb.NodeRecord, err error, answered, asked int) error {
	switch {
	case status.Code(err) == codes.DeadlineExceeded:
		return err
	case err != nil:
		return describeUnreachable(n, err)
	case answered != asked:
		return status.Errorf(codes.Internal, "%s has answered for %d of %d files", n.GetName(), answered, asked)
	}
	return nil
}

// checkCopy returns an error if waiting would not bring a file to a node.
func checkCopy(
	st *store.State, n *pb.NodeRecord, f *pb.LocalFile, model string, state pb.CheckFilesResponse_State,
) error {
	failure := st.Copies[store.NodeOf{Of: model, Node: n.GetId()}].Value.GetError()
	switch {
	case model == "" || state == pb.CheckFilesResponse_PRESENT || state == pb.CheckFilesResponse_HASHING:
		return nil
	case state == pb.CheckFilesResponse_DIFFERS || copier.HasDifferentOriginals(st, model):
		return refuseFile(f, "differs", "another file in the cluster has the same header and other or damaged weights; "+
			"delete or replace one of them, which `distorch models` names")
	case !n.GetBackgroundCopies():
		return refuseFile(f, "no_copies", "%s takes no copies; put the file there, or set its models.background_copies "+
			"and models.cache", n.GetName())
	case failure != "":
		return refuseFile(f, "copy_failed", "its copy to %s has failed, and is retried later: %s", n.GetName(), failure)
	}
	return nil
}
