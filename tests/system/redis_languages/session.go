// A session of go-redis 9. Arguments: port, user, secret. It prints what test_redis_languages.py expects.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"os"
	"time"

	"github.com/redis/go-redis" // without modules, the path has no /v9
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	ctx, address := context.Background(), "127.0.0.1:"+os.Args[1]
	stranger := redis.NewClient(&redis.Options{Addr: address, ReadTimeout: time.Minute, MaxRetries: -1})
	refusal := fmt.Sprint(stranger.Get(ctx, "go/0").Err())

	client := redis.NewClient(&redis.Options{
		Addr: address, ReadTimeout: time.Minute, Username: os.Args[2], Password: os.Args[3], ClientName: "session",
	})
	pipeline := client.Pipeline()
	for number := 0; number < 300; number++ {
		pipeline.Set(ctx, fmt.Sprint("go/", number), number, 0)
	}
	must(pipeline.Exec(ctx))
	keys, pages := []string{}, 0
	for cursor := uint64(0); cursor != 0 || pages == 0; pages++ {
		page, next, err := client.Scan(ctx, cursor, "go/*", 10).Result()
		keys, cursor = append(keys, must(page, err)...), next
	}
	multi := client.TxPipeline()
	first, second := multi.IncrBy(ctx, "go/1", 10), multi.IncrBy(ctx, "go/2", 10)
	must(multi.Exec(ctx))
	script := redis.NewScript("return redis.call('incrby', KEYS[1], ARGV[1])")
	info := must(client.ClientInfo(ctx).Result())
	fmt.Println(string(must(json.Marshal(map[string]any{
		"version": redis.Version(), "refusal": refusal, "user": info.User, "name": info.Name, "keys": keys,
		"pages": pages, "multi": []int64{first.Val(), second.Val()},
		"script": must(script.Run(ctx, client, []string{"go/1"}, 5).Int()),
	}))))
}
