/* A C node on OTP's erl_interface, for tests:
 *
 *   c_node serve NAME COOKIE             answer gen_server calls with their request, and print the
 *                                        first atom of every other message
 *   c_node ask NAME COOKIE PEER TIMES    call echo:echo(N) at a node so many times, with a pause
 *                                        before each, and print the answers
 */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include <ei.h>

static ei_cnode node;

/* erl_interface calls this in each handshake, and the real one looks up this machine's name. */
long gethostid(void)
{
    return 1;
}

static void die(const char *what)
{
    fprintf(stderr, "c_node: %s failed, erl_errno %d\n", what, erl_errno);
    exit(1);
}

/* {'$gen_call', {Caller, Tag}, Request} is answered by {Tag, Request}. */
static void take(int fd, ei_x_buff *in)
{
    int at = 0, version, arity, tag, request;
    char atom[MAXATOMLEN] = "?";
    erlang_pid caller;
    ei_x_buff out;
    if (ei_decode_version(in->buff, &at, &version) < 0)
        die("decoding");
    if (ei_decode_tuple_header(in->buff, &at, &arity) == 0)
        ei_decode_atom(in->buff, &at, atom);
    if (strcmp(atom, "$gen_call") != 0) {
        printf("message %s\n", atom);
        fflush(stdout);
        return;
    }
    ei_decode_tuple_header(in->buff, &at, &arity);
    ei_decode_pid(in->buff, &at, &caller);
    tag = at;
    ei_skip_term(in->buff, &at);
    request = at;
    ei_skip_term(in->buff, &at);
    ei_x_new_with_version(&out);
    ei_x_encode_tuple_header(&out, 2);
    ei_x_append_buf(&out, in->buff + tag, request - tag);
    ei_x_append_buf(&out, in->buff + request, at - request);
    ei_send(fd, &caller, out.buff, out.index);
    ei_x_free(&out);
}

static void serve(void)
{
    int port = 0, fd, got, listening = ei_listen(&node, &port, 5);
    if (listening < 0 || ei_publish(&node, port) < 0)
        die("listening");
    printf("ready\n");
    fflush(stdout);
    for (;;) {
        ErlConnect peer;
        erlang_msg message;
        ei_x_buff in;
        if ((fd = ei_accept(&node, listening, &peer)) < 0)
            continue;
        ei_x_new(&in);
        while ((got = ei_xreceive_msg(fd, &message, &in)) != ERL_ERROR)
            if (got == ERL_MSG)
                take(fd, &in);
        printf("closed\n");
        fflush(stdout);
        ei_x_free(&in);
        close(fd);
    }
}

static void ask(char *peer, int times)
{
    int fd = ei_connect(&node, peer), number;
    if (fd < 0)
        die("connecting");
    for (number = 0; number < times; number++) {
        ei_x_buff in, out;
        int at = 0;
        long answer = -1;
        usleep(300000);
        ei_x_new(&in);
        ei_x_new(&out);
        ei_x_encode_list_header(&in, 1);
        ei_x_encode_long(&in, number);
        ei_x_encode_empty_list(&in);
        if (ei_rpc(&node, fd, "echo", "echo", in.buff, in.index, &out) < 0)
            die("a call");
        ei_decode_long(out.buff, &at, &answer);
        printf("answer %ld\n", answer);
        fflush(stdout);
        ei_x_free(&in);
        ei_x_free(&out);
    }
}

int main(int argc, char **argv)
{
    struct in_addr loopback = {.s_addr = htonl(INADDR_LOOPBACK)};
    char alive[MAXNODELEN];
    if (argc < 4)
        return 2;
    ei_init();
    snprintf(alive, sizeof alive, "%.*s", (int)strcspn(argv[2], "@"), argv[2]);
    if (ei_connect_xinit(&node, "127.0.0.1", alive, argv[2], &loopback, argv[3], (short)getpid()) < 0)
        die("starting");
    if (strcmp(argv[1], "serve") == 0)
        serve();
    else
        ask(argv[4], atoi(argv[5]));
    return 0;
}
