// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package node

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/base/panics"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// statefulMethods change stages, device memory or transfer regions. After a panic in one of them, a later
// forward could compute with wrong bytes, so the process ends.
var statefulMethods = map[string]bool{
	pb.StageService_Drive_FullMethodName:  true,
	pb.StageService_Attach_FullMethodName: true,
	pb.StageService_Donate_FullMethodName: true,
	pb.StageService_Meet_FullMethodName:   true,
	pb.StageService_Lend_FullMethodName:   true,
	pb.Bulk_Write_FullMethodName:          true,
	pb.Bulk_Read_FullMethodName:           true,
}

// recoverPanics returns the interceptors that answer a handler's panic with the code Internal.
func recoverPanics(serving context.Context, guard *panics.Guard) (unary, stream grpc.ServerOption) {
	call := func(method string, handle func() error) (err error) {
		defer func() {
			if value := recover(); value != nil {
				err = status.Error(codes.Internal, guard.Handle(serving, method, value).Error())
			}
		}()
		if statefulMethods[method] {
			defer panics.MarkDamage()
		}
		return handle()
	}
	unary = grpc.ChainUnaryInterceptor(func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (res any, err error) {
		err = call(info.FullMethod, func() error {
			res, err = handler(ctx, req)
			return err
		})
		return res, err
	})
	stream = grpc.ChainStreamInterceptor(func(server any, s grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
		return call(info.FullMethod, func() error { return handler(server, s) })
	})
	return unary, stream
}
