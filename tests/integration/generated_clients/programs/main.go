// Creates and runs jobs with the client that OpenAPI Generator makes for Go.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"os"

	api "example.com/generated/timeball"
)

func must[T any](value T, _ any, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func withKey(variable string) context.Context {
	return context.WithValue(context.Background(), api.ContextAccessToken, os.Getenv(variable))
}

func main() {
	configuration := api.NewConfiguration()
	configuration.Servers = api.ServerConfigurations{{URL: os.Getenv("URL")}}
	client := api.NewAPIClient(configuration)
	app, worker, queue := withKey("APP_KEY"), withKey("WORKER_KEY"), os.Getenv("QUEUE")

	create := func(schedule api.NewJobSchedule) *api.JobCreated {
		job := api.NewNewJob()
		job.SetQueue(queue)
		job.SetPayload(map[string]any{"order": 7})
		job.SetSchedule(schedule)
		return must(client.JobsAPI.CreateJob(app).NewJob(*job).Execute())
	}
	yearly := api.NewCron("cron", "0 9 29 2 *")
	yearly.SetUntil(api.NewJobExpiresAt{Int64: api.PtrInt64(7258118400000)})
	cron := create(api.NewJobSchedule{Cron: yearly})
	delayed := create(api.NewJobSchedule{After: api.NewAfter("after", 200)})

	claim := api.NewClaim("generated")
	claim.SetQueue(queue)
	claim.SetWaitMs(20000)
	held := must(client.WorkersAPI.ClaimExecutions(worker).Claim(*claim).Execute()).Executions[0]
	beat := must(client.WorkersAPI.HeartbeatExecution(worker, held.ExecutionId).
		SingleBeat(*api.NewSingleBeat(held.Token)).Execute())

	complete := client.WorkersAPI.CompleteExecution(worker, held.ExecutionId)
	_, _, err := complete.SingleSuccess(*api.NewSingleSuccess(held.Token - 1)).Execute()
	var refusal *api.GenericOpenAPIError
	if !errors.As(err, &refusal) {
		panic("the stale token was not refused")
	}
	success := api.NewSingleSuccess(held.Token)
	success.SetResult(map[string]any{"charged": held.Payload})
	report := must(complete.SingleSuccess(*success).Execute())

	ended := must(client.ExecutionsAPI.GetExecution(app, delayed.GetExecutionId()).Execute())
	stored := must(client.JobsAPI.GetJob(app, cron.GetJobId()).Execute())
	listed := must(client.JobsAPI.ListJobs(app).Queue(queue).
		CreatedAfter(held.DueMs - 3600000).CreatedBefore("2200-01-01T00:00:00Z").Execute())
	json.NewEncoder(os.Stdout).Encode(map[string]any{
		"token":     held.Token,
		"heartbeat": beat.Verdict,
		"stale":     refusal.Model().(api.Problem).Type,
		"report":    report.Verdict,
		"result":    ended.Result,
		"cron":      stored.GetSchedule().Cron.Expression,
		"listed":    len(listed.Jobs),
	})
}
